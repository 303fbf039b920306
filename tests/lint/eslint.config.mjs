// The rules for new files in JavaScript: tests/lint/new_files.py passes them to ESLint.

import { createRequire } from "node:module";

// The packages are outside the clone, and only `require` looks into NODE_PATH.
const require = createRequire(import.meta.url);
const globals = require("globals");

export default [
  require("@eslint/js").configs.recommended,
  { files: ["console/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["console/**"], languageOptions: { globals: globals.node } },
];
