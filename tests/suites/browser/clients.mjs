// The CDP clients of tests/suites/browser. Usage: node clients.mjs FUNCTION ARGUMENT..., with a token in CDP_TOKEN.
import assert from 'node:assert/strict';
import { execFileSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { setTimeout as pause } from 'node:timers/promises';
import { chromium } from 'playwright-core';

const headers = { Authorization: `Bearer ${process.env.CDP_TOKEN}` };
const SHOP = 'https://api.test/shop.html';
const NOTE = 'basket-of-pears';

const next = (emitter, event) => new Promise((resolve) => emitter.once(event, resolve));

// Connecting fails until the cluster has a leader and the worker has a session again.
async function retried(connect) {
  for (const deadline = Date.now() + 90_000; ; await pause(250)) {
    try {
      return await connect();
    } catch (error) {
      if (Date.now() > deadline) throw error;
    }
  }
}

async function connect(url) {
  const browser = await retried(() => chromium.connectOverCDP(url, { headers }));
  const [context] = browser.contexts();
  context.setDefaultTimeout(90_000);
  return { browser, context, page: context.pages()[0] };
}

async function killReplica(pid, browser) {
  const cut = next(browser, 'disconnected');
  process.kill(Number(pid), 'SIGKILL');
  await cut;
}

// Signs in, records every header that a script can see, and continues through a second replica.
async function playwright(replica, first, second) {
  let { browser, page } = await connect(first);
  await page.waitForURL(SHOP);
  const response = await page.reload();
  assert.equal(response.status(), 200);
  writeFileSync('seen.json', JSON.stringify([await response.request().allHeaders(), await response.allHeaders(), await page.content()]));
  await page.getByLabel('Email').fill('anna@shop.test');
  await page.getByLabel('Note').fill(NOTE);
  await page.getByRole('button').click();
  await page.evaluate((note) => { document.cookie = localStorage.note = `note=${note}`; }, NOTE);

  await killReplica(replica, browser);
  ({ browser, page } = await connect(second));
  assert.equal(await page.getByLabel('Note').inputValue(), NOTE);
  assert.deepEqual(await page.evaluate(() => [document.cookie, localStorage.note]), [`note=${NOTE}`, `note=${NOTE}`]);
  await page.getByRole('button').click();
  assert.equal(await page.locator('output').textContent(), '2');
  assert.equal(await page.evaluate(async () => (await fetch('hello')).text()), 'hello\n');
  await browser.close();
}

// Continues on the page that `playwright` left.
async function puppeteer(replica, first, second) {
  const { default: library } = await import('puppeteer-core');
  const addItem = async (browserWSEndpoint, expected) => {
    const browser = await retried(() => library.connect({ browserWSEndpoint, headers, defaultViewport: null }));
    const [page] = await browser.pages();
    await page.click('button');
    assert.equal(await page.$eval('output', (output) => output.value), expected);
    return browser;
  };
  await killReplica(replica, await addItem(first, '3'));
  await (await addItem(second, '4')).disconnect();
}

async function confinement(url) {
  const { browser, context, page } = await connect(url);
  assert.equal(await page.locator('img').evaluate((image) => image.complete && image.naturalWidth), 0);
  const textWidth = await page.locator('output').evaluate((output) => output.offsetWidth);
  assert.ok(textWidth > 0, 'the sandbox has no fonts');
  const visit = async (address) => {
    const tab = await context.newPage();
    const outcome = await tab.goto(address).then((response) => response.status(), (error) => error.message);
    await tab.close();
    return String(outcome);
  };
  for (const name of ['127.0.0.1', 'localhost']) assert.equal(await visit(`http://${name}:9222/json/version`), '403');
  // The server's CA is neither the lease's nor, so far, in the system's bundle.
  assert.match(await visit('https://unnamed.test/'), /ERR_CERT_AUTHORITY_INVALID/);
  await browser.close();
}

async function hold(url) {
  const { browser } = await connect(url);
  const cut = next(browser, 'disconnected');
  console.log('connected');
  await cut;
}

async function download(url) {
  const { browser, page } = await connect(url);
  await page.goto('https://open.test/');
  const cdp = await browser.newBrowserCDPSession();
  await cdp.send('Browser.setDownloadBehavior', { behavior: 'allow', downloadPath: '/work/out', eventsEnabled: true });
  const ended = new Promise((resolve) => cdp.on('Browser.downloadProgress', ({ state }) => state === 'inProgress' || resolve(state)));
  await page.getByRole('link').click();
  assert.equal(await ended, 'completed');
  // The connection can close before the response arrives.
  await cdp.send('Browser.close').catch(() => {});
}

// Alternates between a session and a local Chromium. Each is timed until Playwright has loaded the same page.
async function bench(executablePath) {
  const palyra = (...words) => JSON.parse(execFileSync('bin/palyra', ['browser', ...words, '-o', 'json']));
  const starts = {
    async session() {
      const { id, cdp_url } = palyra('open');
      const { browser, page } = await connect(cdp_url);
      return [page, () => browser.close().then(() => palyra('close', id))];
    },
    async local() {
      const context = await chromium.launchPersistentContext('', { executablePath, ignoreHTTPSErrors: true });
      return [context.pages()[0], () => context.close()];
    },
  };
  const rounds = Number(process.env.PALYRA_ROUNDS ?? 9);
  const times = { session: [], local: [] };
  // Round 0 warms the caches.
  for (let round = 0; round <= rounds; round++) {
    for (const [name, start] of Object.entries(starts)) {
      const begun = performance.now();
      const [page, close] = await start();
      await page.goto('https://open.test/');
      assert.equal(await page.title(), 'Open for all');
      if (round > 0) times[name].push(Math.round(performance.now() - begun));
      await close();
    }
  }
  const [session, local] = Object.entries(times).map(([name, all]) => {
    const median = all.sort((a, b) => a - b)[rounds >> 1];
    console.log(`${name}: median ${median} ms from the request to the first page (${all[0]} to ${all.at(-1)}, ${rounds} rounds)`);
    return median;
  });
  console.log(`session / local: ${(session / local).toFixed(2)}`);
}

const [name, ...words] = process.argv.slice(2);
await { playwright, puppeteer, confinement, hold, download, bench }[name](...words);
