// What the page may not do: the rules of the language, and nothing that makes text a part of the page.

import js from '@eslint/js';

/** @param {string} property */
const banned = (property) => ({
  property, message: 'What users stored must stay text: use el() of dom.js.',
});

export default [
  js.configs.recommended,
  {
    rules: {
      'no-undef': 'off', // tsc knows what there is, and a test fails of it
      'no-eval': 'error',
      'no-implied-eval': 'error',
      'no-new-func': 'error',
      'no-var': 'error',
      'prefer-const': 'error',
      eqeqeq: ['error', 'always', { null: 'ignore' }],
      'no-restricted-properties': ['error',
        ...['innerHTML', 'outerHTML', 'insertAdjacentHTML', 'setHTMLUnsafe'].map(banned)],
    },
  },
];
