// Checks the server's console, which has no build step to find a misspelled name. This file is here because the wheel
// ships the console's folder. ESLint ignores files outside its working directory, so `lint:console` runs it there.

import { defineConfig } from 'eslint/config';
import globals from 'globals';

export default defineConfig({
  languageOptions: { globals: globals.browser },
  rules: { 'no-undef': 'error', 'no-unused-vars': 'error' },
});
