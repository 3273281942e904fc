// Builds dist/: compiles src/ with tsc, then embeds the lease renewal thread as a string.
//
// A separate file for the thread would be missing once an application is bundled.

import { execFileSync } from 'node:child_process';
import { rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { fileURLToPath } from 'node:url';
import { buildSync } from 'esbuild';

process.chdir(fileURLToPath(new URL('..', import.meta.url)));

rmSync('dist', { recursive: true, force: true });
execFileSync(process.execPath, [createRequire(import.meta.url).resolve('typescript/bin/tsc')], { stdio: 'inherit' });

const { outputFiles } = buildSync({
  entryPoints: ['dist/leases/thread-main.js'],
  bundle: true,
  platform: 'node',
  format: 'cjs',
  write: false,
});
writeFileSync('dist/leases/thread-source.js', `export const THREAD_SOURCE = ${JSON.stringify(outputFiles[0].text)};\n`);
