// Paths are relative to the repository's root, from where `run` calls eslint.

import js from "@eslint/js";
import globals from "globals";

const MARKUP = ["innerHTML", "outerHTML", "insertAdjacentHTML"];
const STORAGE = ["localStorage", "sessionStorage", "indexedDB"];

export default [
  js.configs.recommended,
  {
    languageOptions: { globals: globals.browser },
    rules: { eqeqeq: "error", "prefer-const": "error", "no-var": "error" },
  },
  {
    files: ["server/host/console/*.js", "server/features/*/console/*.js"],
    rules: {
      "no-restricted-properties": [
        "error",
        ...MARKUP.map((property) => ({ property, message: "Users' text stays text: use dom.js." })),
      ],
      "no-restricted-globals": ["error", ...STORAGE.map((name) => ({ name, message: "The page stores nothing." }))],
    },
  },
  { files: ["tests/console/*.js", "tests/testbed/callers/*.mjs"], languageOptions: { globals: globals.node } },
];
