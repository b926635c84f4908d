// Indents JSON without changing its tokens. A round trip through JSON.parse would round large
// integers, normalize numbers and escapes, reorder numeric keys and drop duplicate keys.

const TOKEN = /"[^"\\]*(?:\\.[^"\\]*)*"|[{}[\],:]|[^\s{}[\],:"]+/g;

/** Indentation grows quadratically with nesting, so larger output is abandoned. */
const OUTPUT_MAX = 16 * 1024 * 1024;

/**
 * Returns the indented text, or null if it is not valid JSON. Only whitespace between tokens changes.
 * @param {string} text
 * @returns {string | null}
 */
export function formatJson(text) {
  try {
    JSON.parse(text);
  } catch {
    return null;
  }
  let output = '';
  let depth = 0;
  let previous = '';
  for (const [token] of text.matchAll(TOKEN)) {
    const followsOpening = previous === '{' || previous === '[';
    const isClosing = token === '}' || token === ']';
    if (followsOpening) depth += 1;
    if (isClosing) depth -= 1;
    if (followsOpening !== isClosing || previous === ',') output += `\n${'  '.repeat(depth)}`;
    output += token === ':' ? ': ' : token;
    if (OUTPUT_MAX < output.length) return text;
    previous = token;
  }
  return output;
}
