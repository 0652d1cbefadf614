import { readFileSync } from 'node:fs';
import { expect, expectAccessible, navigate, test } from './fixtures.js';

// This zone's offset is 5:45, so a time in UTC cannot pass for a local one.
test.use({ timezoneId: 'Asia/Kathmandu' });

const [MINUTE, HOUR] = [60_000, 3_600_000];
const FLEET = '#/collections/%2F/fleet';
const RULE = {
  ...{ collection: 'fleet', exchange: 'amq.topic', binding_key: '#' },
  ...{ time_field: 'ts', topic_levels: '{site}.{device}', split: true },
};
const START = Date.UTC(2024, 0, 10);

const button = (within, name) => within.getByRole('button', { name, exact: true });
const cells = (page, table, title) => page.getByRole('table', { name: table }).locator(`td[data-label="${title}"]`);
const chartOf = (page, name = 'celsius') => page.getByRole('region', { name });
const legend = (page, name) => chartOf(page, name).locator('li bdi');

/** Adds the rule, and publishes the readings of each routing key as one message. */
async function fill(broker, rule, devices) {
  await broker.api('PUT', 'ingest-rules/%2F/fleet', { ...RULE, ...rule });
  const channel = await broker.channel();
  for (const [key, readings] of Object.entries(devices)) {
    channel.publish('amq.topic', key, Buffer.from(typeof readings === 'string' ? readings : JSON.stringify(readings)));
  }
  await channel.waitForConfirms();
}

/** A reading every five minutes for 50 hours, except in hours 20 to 29. Each quarter of an hour has -1, 0 and 1. */
function backlog() {
  const all = Array.from({ length: 600 }, (_, n) => ({ ts: START + n * 5 * MINUTE, celsius: (n % 3) - 1, volts: 3 }));
  return all.filter(({ ts }) => ts < START + 20 * HOUR || ts >= START + 30 * HOUR);
}

async function exported(page, within) {
  const [file] = await Promise.all([page.waitForEvent('download'), button(within, 'Export CSV').click()]);
  return readFileSync(await file.path(), 'utf8')
    .trimEnd()
    .split('\r\n');
}

/** For each fraction of the chart's width, the number of pixels in that column that have the first line's colour. */
function inked(page, fractions) {
  return page.locator('.uplot').evaluate((plot, fractions) => {
    const [canvas, area] = [plot.querySelector('canvas'), plot.querySelector('.u-over')];
    return fractions.map((fraction) => {
      const x = area.offsetLeft + fraction * area.offsetWidth;
      const { data } = canvas.getContext('2d').getImageData(x, area.offsetTop, 1, area.offsetHeight);
      return data.filter((red, at) => at % 4 === 0 && data[at + 2] - red > 100).length;
    });
  }, fractions);
}

test('a backlog is charted by device time with a band and gaps, zoomed and exported', async ({
  page,
  broker,
  open,
}) => {
  await fill(broker, { series: true }, { 'north.a': backlog() });
  await broker.addUser('ada', 'management', { read: '^fleet$' });
  await open(FLEET, 'ada');
  const chart = chartOf(page);
  await expect(chart).toContainText('per 15 min');
  await expect.poll(async () => (await inked(page, [0.2, 0.5, 0.8])).map((n) => n > 100)).toEqual([true, false, true]);
  expect(await inked(page, [0.5])).toEqual([0]);
  const rows = await exported(page, chart);
  expect(rows).toHaveLength(1 + 40 * 4);
  expect(rows[1]).toBe('"2024-01-10T00:00:00.000Z","north.a","celsius",3,-1,1,0,1');
  await expectAccessible(page);

  const { x, y, width } = await page.locator('.u-over').boundingBox();
  await page.mouse.move(x + 0.1 * width, y + 50);
  await page.mouse.down();
  await page.mouse.move(x + 0.2 * width, y + 50, { steps: 2 });
  await page.mouse.up();
  await expect(chart).toContainText('per 60 s');
  // Four of five periods are empty at this step, but no reading is missing.
  await expect.poll(async () => Math.min(...(await inked(page, [0.305, 0.51, 0.715])))).toBeGreaterThan(0);
  await page.reload();
  await expect(page.getByLabel('From')).toHaveValue(/^2024-01-10T10:[345]/);
  await button(page, 'Zoom out').click();
  await expect(chart).toContainText('per 2 min');
  await page.getByLabel('From').fill('2024-01-10T05:45');
  await page.getByLabel('To', { exact: true }).fill('2024-01-10T05:55');
  await button(page, 'Apply').click();
  await button(page, 'Show table').click();
  await expect(chart.getByRole('cell')).toHaveText([
    ...['2024-01-10 05:50:00', '0 (0 to 0)'],
    ...['2024-01-10 05:45:00', '-1 (-1 to -1)'],
  ]);
  await button(page, 'Show chart').click();
  await button(page, 'Reset').click();
  await expect(chart).toContainText('per 15 min');
  await page.getByLabel('Field').selectOption('volts');
  await expect(chartOf(page, 'volts').getByRole('listitem')).toHaveText(['north.a 3']);
  await button(page, '1 day').click();
  await expect(page.getByText('No readings in this time range')).toBeVisible();
});

test('of 1,000 devices, eight are drawn, and the list finds, selects and exports others', async ({
  page,
  broker,
  open,
}) => {
  const now = Date.now();
  const devices = Array.from({ length: 999 }, (_, n) => [`s${n % 2}.d${n}`, { ts: now - MINUTE, celsius: n }]);
  const odd = '=1+1.<b>#';
  await fill(broker, { series: true }, { ...Object.fromEntries(devices), [odd]: { ts: now - HOUR, celsius: -5 } });
  // Silence is measured by arrival, which a test cannot move into the past.
  const latest = await broker.api('GET', 'series/%2F/fleet/latest?field=celsius');
  await page.route(/\/latest\?[^&]*$/, async (route) => {
    const json = latest.map((one) => (one.topic === odd ? { ...one, received_at: now - 30 * HOUR } : one));
    await route.fulfill({ json });
  });
  await open(FLEET);
  const list = page.getByRole('region', { name: 'Devices' });
  await expect(chartOf(page)).toContainText('Showing 8 of 1,000 devices');
  await list.getByRole('link', { name: 'Latest value' }).click();
  await expect(legend(page).first()).toHaveText('s0.d998');
  await list.getByLabel('s1.d997').check();
  await button(page, 'Silent 1 day (1)').click();
  await expect(cells(page, 'Devices', 'Since last arrival')).toHaveText(['30 h']);
  await list.getByLabel(odd).check();
  await page.reload();
  await expect(legend(page)).toHaveText(['s1.d997', odd]);
  expect((await exported(page, list)).slice(1)).toEqual([expect.stringMatching(/^"'=1\+1\.<b>#","celsius",-5,"20/)]);
  expect((await exported(page, chartOf(page))).at(-1)).toMatch(/,"'=1\+1\.<b>#","celsius",1,-5,-5,-5,-5$/);
  await page.setViewportSize({ width: 375, height: 800 });
  await page.emulateMedia({ colorScheme: 'dark' });
  await expectAccessible(page);
  expect(await page.evaluate(() => document.documentElement.scrollWidth)).toBe(375);

  await button(page, 'All (1,000)').click();
  await page.getByLabel('Filter devices').fill('S0.d0');
  await expect(cells(page, 'Devices', 'Latest value')).toHaveText(['0']);
  await page.getByLabel('Lines').selectOption('By device');
  await expect(chartOf(page)).toContainText('Showing the first 8 of 1,000 values of device');
  await page.getByLabel('Lines').selectOption('By site');
  await expect(legend(page)).toHaveText(['=1+1', 's0', 's1']);
  await page.getByLabel('Lines').selectOption('All together');
  await page.getByLabel('Topic filter').fill('s1/#');
  await expect(chartOf(page).getByRole('listitem')).toHaveText(['s1/# 499']);
  await page.getByLabel('Topic filter').fill('s1/#/x');
  await expect(page.getByRole('alert')).toContainText('topic');
});

test('documents are charted by device time, and filtered in the syntax of the shell', async ({
  page,
  broker,
  open,
}) => {
  const note = `it's "a: b,}"`;
  await fill(
    broker,
    {},
    {
      'north.a': backlog(),
      'south.b': `{"ts": ${START}, "big": 9007199254740993, "note": ${JSON.stringify(note)}}`,
    },
  );
  await open(FLEET);
  await expect(chartOf(page, 'Over time')).toContainText('per 30 min of device time');
  await expect(cells(page, 'Results', 'Device time').first()).toHaveText('2024-01-10 05:45:00');
  await expect(page.getByText('select Keep series')).toBeVisible();
  for (const [filter, matches] of [
    ['{celsius: {$gt: 0},}', '1–50 of 160 matches'],
    [`{note: 'it\\'s "a: b,}"', big: {$in: [9007199254740993,]}}`, '1 match'],
    ['{big: 9007199254740992}', undefined],
    ['{_time: {$lt: ISODate("2024-01-10T01:00:00Z")}, site: /^NOR/i}', '12 matches'],
  ]) {
    await page.getByLabel('Filter', { exact: true }).fill(filter);
    await page.keyboard.press('Enter');
    if (matches) await expect(page.getByRole('main').getByRole('status')).toHaveText(matches);
    else await expect(page.getByText('No documents match')).toBeVisible();
  }
  await page.route(/\/find$/, async (route) => {
    await route.fulfill({ response: await route.fetch(), headers: { 'Menzil-Truncated': 'true' } });
  });
  await button(page, 'Run').click();
  await expect(page.getByText('The server cut this result')).toBeVisible();
  await page.getByRole('link', { name: 'Aggregate' }).click();
  await page.getByLabel('Pipeline').fill("[{$group: {_id: '$site', n: {$sum: 1}}}, {$sort: {n: 1}},]");
  await button(page, 'Run').click();
  await expect(cells(page, 'Results', 'n')).toHaveText(['1', '480']);
});

test('the rule form turns series on and keeps every field, and missing readings are announced', async ({
  page,
  broker,
  open,
}) => {
  const limits = { max_documents: 1000, backlog_max: 500, keep_headers: false };
  await fill(broker, limits, { 'north.a': [...backlog(), { ts: Date.now(), celsius: 1 }] });
  await open(`${FLEET}?tab=rules`);
  const dialog = page.getByRole('dialog').last();
  const saved = { ...RULE, ...limits, vhost: '/', name: 'fleet', from_settings: false };
  const series = {
    series: true,
    series_max: 50,
    quarter_hour_max_age_seconds: 86_400,
    hour_max_age_seconds: 172_800,
    day_max_age_seconds: 259_200,
  };
  await button(page, 'Edit fleet').click();
  await expect(dialog.getByLabel('Topic levels')).toHaveValue(RULE.topic_levels);
  await dialog.getByLabel('Keep series').check();
  await dialog.getByLabel('Max series').fill('50');
  await dialog.getByLabel('By quarter hours').fill('86400');
  await dialog.getByLabel('By hours').fill('172800');
  await dialog.getByLabel('By days').fill('259200');
  await expectAccessible(page);
  await button(page, 'Save rule').click();
  await expect(dialog).toContainText('will keep quarter hours for 24 h, hours for 2 d, days for 3 d');
  await button(page, 'Apply the limits').click();
  await expect(page.getByRole('dialog')).toHaveCount(0);
  expect(await broker.api('GET', 'ingest-rules/%2F/fleet')).toEqual({ ...saved, ...series });
  await button(page, 'Edit fleet').click();
  await dialog.getByLabel('Keep headers').check();
  await button(page, 'Save rule').click();
  await expect(page.getByRole('dialog')).toHaveCount(0);
  expect(await broker.api('GET', 'ingest-rules/%2F/fleet')).toEqual({ ...saved, ...series, keep_headers: true });

  // The series of so few documents are filled before a page can ask for them.
  const json = { error: 'unavailable', reason: 'the series of collection fleet are being filled' };
  await page.route(/\/fields$/, (route) => route.fulfill({ status: 503, json }), { times: 1 });
  await page.clock.install();
  await page.getByRole('link', { name: 'Series' }).click();
  await expect(page.getByText(json.reason)).toBeVisible();
  const isTruncated = async () =>
    (await broker.request('GET', 'series/%2F/fleet?field=celsius&from=now-30d')).headers.has('Menzil-Truncated');
  await expect.poll(isTruncated).toBe(true);
  await page.clock.fastForward(5000);
  await button(page, '30 days').click();
  await expect(page.getByText('Retention has deleted some readings')).toBeVisible();
});

test('problems with readings are counted, and their findings link to the collection', async ({
  page,
  broker,
  open,
}) => {
  await fill(broker, { series: true, series_max: 1 }, { 'a.a': [{ ts: Date.now(), x: 1, y: 2 }], 'a.b': 'text' });
  await open('#/collections');
  for (const title of ['Not JSON', 'Bad times', 'Not in series']) {
    await expect(cells(page, 'collections', title)).toHaveText(['1']);
  }
  await navigate(page, 'Overview');
  await expect(page.getByRole('link', { name: 'Open collection' })).toHaveCount(2);
  await page.getByRole('link', { name: 'Open collection' }).last().click();
  await expect(page.locator('dt:has-text("Not in series") + dd')).toHaveText('1');
});
