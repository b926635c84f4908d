// Keys and values are bytes. Here they are strings with a character for each byte, which sort as the
// server sorts them.

/** @param {string} base64 */
export const fromBase64 = (base64) => atob(base64);

/** @param {string} bytes */
export const toBase64 = (bytes) => btoa(bytes);

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });

/** @param {string} bytes */
function toArray(bytes) {
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at += 1) array[at] = bytes.charCodeAt(at);
  return array;
}

/**
 * The text that the bytes are, if they are any.
 * @param {string} bytes
 * @returns {string | null}
 */
export function asText(bytes) {
  try {
    return decoder.decode(toArray(bytes));
  } catch {
    return null;
  }
}

/** @param {string} text */
export function fromText(text) {
  let bytes = '';
  for (const byte of new TextEncoder().encode(text)) bytes += String.fromCharCode(byte);
  return bytes;
}

/**
 * Returns at most `max` bytes, without splitting a UTF-8 sequence.
 * @param {string} bytes
 * @param {number} max
 */
export function truncate(bytes, max) {
  let end = max;
  while (max - 3 < end && (bytes.charCodeAt(end) & 0xc0) === 0x80) end -= 1;
  return bytes.slice(0, end);
}

/**
 * Captures characters that are not drawn, look like a space without being one, or reorder the text.
 * An emoji matches without a capture, because its joiners and selectors are visible as its shape.
 */
export const INVISIBLE = /(?=\p{Emoji})\p{RGI_Emoji}|(?! )([\p{Cc}\p{Cf}\p{Co}\p{Cn}\p{Z}\p{Default_Ignorable_Code_Point}\u2800])/gv;

/** Leading, trailing and repeated spaces. */
const AMBIGUOUS_SPACES = /^ +| {2,}| $/g;

/** @param {string} bytes */
const escapeBytes = (bytes) => [...bytes].map((it) => `\\x${it.charCodeAt(0).toString(16).padStart(2, '0')}`).join('');

/**
 * Formats a key so that `readKey` can parse it. Bytes that would be invisible or ambiguous are
 * written as `\x00`.
 * @param {string} bytes
 */
export function showKey(bytes) {
  const text = asText(bytes);
  if (text === null) return bytes.replace(/[^\x20-\x5b\x5d-\x7e]/g, escapeBytes).replace(AMBIGUOUS_SPACES, escapeBytes);
  // Text that is not normalized looks the same as its normalized form.
  const hidden = text === text.normalize() ? INVISIBLE : /([^\x20-\x7e])/gu;
  return text.replace(/\\/g, '\\\\')
    .replace(hidden, (match, character) => (character ? escapeBytes(fromText(character)) : match))
    .replace(AMBIGUOUS_SPACES, escapeBytes);
}

/**
 * The bytes of a key that was typed: `\x00` is a byte, `\\` a backslash.
 * @param {string} typed
 */
export function readKey(typed) {
  let bytes = '';
  for (const part of typed.split(/(\\x[0-9a-fA-F]{2}|\\\\)/)) {
    if (/^\\x[0-9a-fA-F]{2}$/.test(part)) bytes += String.fromCharCode(parseInt(part.slice(2), 16));
    else bytes += part === '\\\\' ? '\\' : fromText(part);
  }
  return bytes;
}

/**
 * The end of the range of all keys that begin so; `\0` means all that follow.
 * @param {string} prefix
 */
export function endOf(prefix) {
  const kept = prefix.replace(/\xff+$/, '');
  if (!kept) return '\0';
  return kept.slice(0, -1) + String.fromCharCode(kept.charCodeAt(kept.length - 1) + 1);
}

/**
 * Lines of an offset, sixteen bytes, and their text.
 * @param {string} bytes
 */
export function asHex(bytes) {
  const lines = [];
  for (let at = 0; at < bytes.length; at += 16) {
    const row = bytes.slice(at, at + 16);
    const hex = [...row].map((it) => it.charCodeAt(0).toString(16).padStart(2, '0')).join(' ');
    lines.push(`${at.toString(16).padStart(6, '0')}  ${hex.padEnd(47)}  ${row.replace(/[^\x20-\x7e]/g, '.')}`);
  }
  return lines.join('\n');
}
