import { defineConfig } from '@playwright/test';
import { execFileSync } from 'node:child_process';

// The headless shell creates no browser window for each test, so it needs much less processor time.
const find = 'command -v chromium-headless-shell || command -v chromium';
const chromium = process.env.CHROMIUM ?? execFileSync('sh', ['-c', find], { encoding: 'utf8' }).trim();

export default defineConfig({
  testDir: 'tests',
  reporter: 'list',
  fullyParallel: true,
  forbidOnly: true,
  workers: Number(process.env.JOBS ?? 1),
  // These only end a test that is stuck: findings and rates take several samples to appear.
  timeout: 180_000,
  expect: { timeout: 60_000 },
  use: {
    viewport: { width: 1280, height: 800 },
    actionTimeout: 60_000,
    screenshot: 'only-on-failure',
    launchOptions: { executablePath: chromium, args: ['--disable-gpu', '--disable-quic'] },
  },
});
