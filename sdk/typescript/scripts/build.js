// Builds dist/ from src/.

import { execFileSync } from 'node:child_process';
import { rmSync, writeFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { dirname, relative, resolve } from 'node:path';
import { fileURLToPath, pathToFileURL } from 'node:url';
import { build, buildSync } from 'esbuild';

const BUNDLE = 'dist/runstate.js';

process.chdir(fileURLToPath(new URL('..', import.meta.url)));

rmSync('dist', { recursive: true, force: true });
execFileSync(process.execPath, [createRequire(import.meta.url).resolve('typescript/bin/tsc')], { stdio: 'inherit' });

// The lease renewal thread is embedded as a string. A separate file would be missing once an application is bundled.
const { outputFiles } = buildSync({
  entryPoints: ['dist/core/leases/thread-main.js'],
  bundle: true,
  platform: 'node',
  format: 'cjs',
  write: false,
});
writeFileSync(
  'dist/core/leases/thread-source.js',
  `export const THREAD_SOURCE = ${JSON.stringify(outputFiles[0].text)};\n`,
);

// For loaders whose `require` cannot load an ES module, such as Jest's.
const { metafile } = buildSync({
  entryPoints: ['dist/index.js'],
  bundle: true,
  platform: 'node',
  format: 'cjs',
  outfile: 'dist/index.cjs',
  packages: 'external',
  supported: { 'dynamic-import': false },
  metafile: true,
});

await mergeModules(Object.keys(metafile.inputs).filter((file) => file.endsWith('.js')));

/**
 * Moves the code of the modules into one file, which loads several times faster. Each module then only re-exports its part,
 * so a test that imports one shares the state of the package. Nothing is minified, so that stack traces keep their names.
 */
async function mergeModules(files) {
  const modules = await Promise.all(
    files.map(async (file, number) => {
      const names = Object.keys(await import(pathToFileURL(file)));
      return { file, aliases: names.map((name) => [name, `${name}$${number}`]) };
    }),
  );
  // Inside an ES module, an application's bundler would not see the `require` of a CommonJS file.
  const keepCommonJs = ({ onResolve }) =>
    onResolve({ filter: /\.cjs$/ }, ({ path, resolveDir }) => ({
      path: specifier(BUNDLE, resolve(resolveDir, path)),
      external: true,
    }));
  // The modules are evaluated in the order in which the entry point imports them.
  const contents = modules.toReversed().map(({ file, aliases }) => reexport(aliases, `./${file}`));
  const { outputFiles } = await build({
    stdin: { contents: contents.join(''), resolveDir: '.' },
    bundle: true,
    platform: 'node',
    format: 'esm',
    packages: 'external',
    plugins: [{ name: 'keep-commonjs', setup: keepCommonJs }],
    write: false,
  });
  writeFileSync(BUNDLE, restoreClassNames(outputFiles[0].text));
  for (const { file, aliases } of modules) {
    const inverse = aliases.map((pair) => pair.toReversed());
    writeFileSync(file, reexport(inverse, specifier(file, BUNDLE)));
  }
}

/** esbuild renames a class that refers to itself, as in `Job = class _Job`. Its `keepNames` would slow down every closure. */
function restoreClassNames(code) {
  const names = Array.from(code.matchAll(/^var (\w+) = class _\1\b/gm), ([, name]) => name);
  return code.replace(/\b_(\w+)/g, (renamed, name) => (names.includes(name) ? name : renamed));
}

function reexport(aliases, source) {
  return `export { ${aliases.map((pair) => pair.join(' as ')).join(', ')} } from '${source}';\n`;
}

function specifier(importer, file) {
  return `./${relative(dirname(importer), file).replaceAll('\\', '/')}`;
}
