// Alerts: their definition in a rule, their limits in a chart, their list and their silences.

import { expect, expectAccessible, navigate, test } from './fixtures.js';

const MINUTE = 60_000;
const FIELD = 'uplink_message.decoded_payload.temperature_probe';
const WARM = { name: 'warm', field: FIELD, above: 8, for_seconds: 300 };
const RULE = { collection: 'cold', exchange: 'amq.topic', time_field: 'ts', split: true, series: true };

const button = (within, name) => within.getByRole('button', { name, exact: true });
const cells = (page, table, title) => page.getByRole('table', { name: table }).locator(`td[data-label="${title}"]`);
const reading = (ts, value) => ({ ts, uplink_message: { decoded_payload: { temperature_probe: value } } });

test('alerts: a warm fridge is listed, silenced and charted, and the chart updates', async ({ page, broker, open }) => {
  await broker.api('PUT', 'ingest-rules/%2F/cold', { ...RULE, alerts: [WARM] });
  const channel = await broker.channel();
  const publish = (key, readings) => channel.publish('amq.topic', key, Buffer.from(JSON.stringify(readings)));
  const start = Date.now() - 300 * MINUTE;
  publish(
    '<b>a:1',
    [4, 4, 9, 14.9, 10, 9].map((value, n) => reading(start + n * 30 * MINUTE, value)),
  );
  // The clock of another device was reset.
  publish('b', [reading(Date.UTC(2001, 5), 4)]);
  await open();
  await page.getByRole('link', { name: '1 alert on readings' }).click();
  const alert = page.getByRole('article').filter({ has: page.getByRole('link', { name: 'Open chart' }) });
  await expect(alert).toContainText('<b>a:1');
  await button(alert, 'Silence').click();
  await page.getByLabel('Reason').fill('defrosting');
  await page.getByLabel('for all devices').check();
  await button(page.getByRole('dialog'), 'Silence').click();
  await expect(alert).toContainText('Silenced until');
  await expect(cells(page, 'silences', 'Key')).toHaveText([/:cold:warm\s*$/]);
  await expectAccessible(page);
  await button(page, 'End silence').click();
  await expect(alert).not.toContainText('Silenced until');

  await alert.getByRole('link', { name: 'Open chart' }).click();
  const chart = page.getByRole('region', { name: FIELD });
  await expect(chart).toContainText(/per (30|60) s.*warm: above 8/s);
  await expect(page.getByLabel('Field')).toHaveText(/^….*temperature_probe$/);
  await expect(page.getByRole('region', { name: 'Excursions' })).toContainText('<b>a:1 for 1 h 30 min');
  await expect(cells(page, 'Excursions', 'Peak')).toHaveText(['14.9']);
  await expectAccessible(page);
  publish('<b>a:1', [reading(start + 180 * MINUTE, 5)]);
  // The pause between updates grows with the duration of the queries.
  test.slow();
  await expect(cells(page, 'Excursions', 'Duration')).toHaveText(['2 h 0 min'], { timeout: 360_000 });
  await expect(cells(page, 'Devices', 'Latest value').first()).toHaveText('5');
  await navigate(page, 'Alerts');
  await expect(page.getByText('No alerts are silenced.')).toBeVisible();
  await expect(alert).toHaveCount(0);
});

test('alerts: the rule form previews a payload, adds an alert and keeps every option', async ({
  page,
  broker,
  open,
}) => {
  const options = {
    ...{ timezone: 'Europe/Istanbul', max_lateness_seconds: 3600, device_field: 'id', split_path: 'all' },
    ...{ booleans: false, arrays: true, drop_repeats: true, fields: [{ name: 'c', min: -40 }, { name: '*' }] },
  };
  await broker.api('PUT', 'ingest-rules/%2F/cold', { ...RULE, ...options, alerts: [WARM] });
  const before = await broker.api('GET', 'ingest-rules/%2F/cold');
  await open('#/collections');
  await button(page, 'Edit cold').click();
  await page.getByLabel('Sample payload').fill('{"all": [{"id": "f1", "c": "4.21"}]}');
  await expect(page.getByRole('region', { name: 'Preview' })).toContainText('text_numbers');
  await page.getByLabel('Numbers as text').selectOption('Read (true)');
  await expect(cells(page, 'Readings', 'Value')).toHaveText(['4.21']);
  await button(page, '+ Add alert').click();
  const added = page.getByRole('group', { name: 'alert 2' });
  await added.getByLabel('Name').fill('frozen');
  await added.getByLabel('Field').fill('c');
  await added.getByLabel('Below').pressSequentially('-0.05');
  await expectAccessible(page);
  await button(page, 'Save rule').click();
  await expect(cells(page, 'ingest rules', 'Alerts')).toHaveText(['warm, frozen']);
  const alerts = [WARM, { name: 'frozen', field: 'c', below: -0.05 }];
  expect(await broker.api('GET', 'ingest-rules/%2F/cold')).toEqual({ ...before, text_numbers: true, alerts });
});
