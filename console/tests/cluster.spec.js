// The cluster page, a queue's replicas, and the warning on a node without a quorum.

import { Broker } from './broker.js';
import { expect, expectAccessible, HOSTILE, navigate, test } from './fixtures.js';

test('a single node explains how to form a cluster', async ({ page, open }) => {
  await open();
  await navigate(page, 'Cluster');
  await expect(page.getByRole('heading', { name: 'This is a single node' })).toBeVisible();
  await expect(page.getByText('menzil cluster init')).toBeVisible();
  await expect(page.getByText('cluster init cannot be undone')).toBeVisible();
});

const inCluster = test.extend({
  // eslint-disable-next-line no-empty-pattern
  nodes: async ({}, use) => {
    const nodes = [new Broker(), new Broker(), new Broker()];
    try {
      await nodes[0].found();
      for (const node of nodes.slice(1)) await node.join(nodes[0]);
      await use(nodes);
    } finally {
      for (const node of nodes) await node.close();
    }
  },
  broker: ({ nodes }, use) => use(nodes[0]),
});

inCluster('A3: a cluster is shown healthy, with a node down, and without a quorum', async ({ page, nodes, open }) => {
  const [own, second, third] = nodes;
  const row = (table, text) => page.getByRole('table', { name: table }).getByRole('row').filter({ hasText: text });
  await own.api('PUT', 'queues/%2F/orders', { durable: true });
  await own.api('PUT', `vhosts/${encodeURIComponent(HOSTILE.replace('\u0007', ''))}`, {});
  const names = (await own.api('GET', 'cluster')).nodes.map(({ name }) => name);

  await open('#/cluster');
  await expect(row('nodes', 'Running')).toHaveCount(3);
  await expect(row('virtual hosts', 'Healthy')).toHaveCount(3);
  await expect(row('nodes', names[0])).toContainText('this node');
  await expect(page.getByText('No problems found.')).toBeVisible();

  const [dialog, button] = [page.getByRole('dialog'), (name) => page.getByRole('button', { name, exact: true })];
  await expect(row('nodes', /MiB of/)).toHaveCount(3);
  await button('Move leader of /').click();
  await expect(dialog).toContainText('AMQP 0-9-1 and MQTT clients');
  const successor = await dialog.getByLabel('New leader').inputValue();
  await expectAccessible(page);
  await button('Move leader').click();
  await expect(page.getByText(`${successor} now leads virtual host /.`)).toBeVisible();

  await page.getByRole('link', { name: names[1], exact: true }).click();
  await expect(page.locator('dt:has(:text-is("Process ID")) + dd')).toHaveText(String(second.pid));
  await expect(page.getByRole('table', { name: 'Listeners' })).toContainText(String(second.ports.amqp));
  await expect(button('Edit settings')).toHaveCount(0);
  await expectAccessible(page);
  await button('Drain').click();
  await button('Drain node').click();
  await expect(page.getByText('This node is drained.')).toBeVisible();
  expect((await second.api('GET', 'maintenance')).being_drained).toBe(true);
  await page.goBack();
  await expect(row('nodes', names[1])).toContainText('Drained');
  await button(`Drain ${names[2]}`).click();
  await button('Drain node').click();
  await expect(dialog).toContainText('would lose the quorum');
  await button('Cancel').click();
  await button(`Revive ${names[1]}`).click();
  await expect(row('nodes', 'Drained')).toHaveCount(0);
  await button('Rebalance').click();
  await dialog.getByRole('button', { name: 'Rebalance' }).click();
  await expect(page.getByText('The cluster is balanced.')).toBeVisible();

  await third.stop();
  await expect(row('nodes', names[2])).toContainText(/Down.*Unknown/s);
  await expect(row('virtual hosts', 'Quorum critical').filter({ hasText: `${names[2]} (offline)` })).toHaveCount(3);
  await expect(page.getByRole('region', { name: 'Findings' })).toContainText(`Node ${names[2]} is down`);
  await expectAccessible(page);
  await page.setViewportSize({ width: 375, height: 800 });
  expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBe(375);
  await page.setViewportSize({ width: 1280, height: 800 });

  await page.getByRole('link', { name: names[2], exact: true }).click();
  await expect(page.getByText('this node is down, so its figures are not shown')).toBeVisible();

  await page.goto(`${own.url}#/queues/%2F/orders`);
  await expect(page.locator('dt:has(:text-is("Leader")) + dd')).toContainText('menzil');
  await expect(page.getByText(`${names[2]} (offline)`)).toBeVisible();

  await navigate(page, 'Overview');
  await expect(page.getByText('Longest queues').first()).toBeVisible();
  await second.stop();
  const warning = page.getByRole('alert').filter({ hasText: 'This node has no quorum' });
  await expect(warning).toContainText('reaches 1 of 3');
  await expect(page.getByText('this node reaches no leader of virtual host /')).toBeVisible();
  await expect(page.locator('dt:has(:text-is("Queued")) + dd')).toHaveText('Unknown');
  await expect(page.getByText(/no queues or connections|No problems found/)).toHaveCount(0);
  await warning.getByRole('link', { name: 'Open cluster' }).click();
  await expect(row('virtual hosts', 'No leader')).toHaveCount(3);

  await second.start();
  await expect(warning).toBeHidden();
});
