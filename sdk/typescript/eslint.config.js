import js from '@eslint/js';
import { defineConfig } from 'eslint/config';
import globals from 'globals';
import typescript from 'typescript-eslint';

// Each folder may import only those before it, and the files directly in src/ that are not entry points.
const CORE = ['runtime', 'identity', 'transport', 'leases', 'session', 'values', 'work', 'waits', 'resources'];
const FEATURES = ['streams', 'durable', 'runs', 'limits', 'queues', 'handles', 'steps', 'testing'];
const LAYERS = ['config', ...CORE.map((name) => `core/${name}`), ...FEATURES];
// The meter in llm/ builds on the client, so it is above them all.
const ABOVE = ['**/client.js', '**/llm/*', '**/index.js'];

export default defineConfig(
  { ignores: ['dist', '**/.next', 'src/core/transport/schema.ts'] },
  js.configs.recommended,
  { languageOptions: { globals: globals.node } },
  { files: ['**/*.{ts,tsx}'], extends: [typescript.configs.recommended] },
  {
    files: ['src/**/*.ts'],
    extends: [typescript.configs.recommendedTypeChecked],
    languageOptions: { parserOptions: { projectService: true } },
    rules: {
      '@typescript-eslint/explicit-module-boundary-types': 'error',
      '@typescript-eslint/return-await': 'error',
      // The SDK passes on what user code throws, and abort reasons, unchanged.
      '@typescript-eslint/prefer-promise-reject-errors': 'off',
    },
  },
  LAYERS.map((layer, index) => ({
    files: [`src/${layer}/**`],
    rules: {
      'no-restricted-imports': [
        'error',
        { patterns: [...LAYERS.slice(index + 1).map((later) => `**/${later.replace('core/', '')}/*`), ...ABOVE] },
      ],
    },
  })),
);
