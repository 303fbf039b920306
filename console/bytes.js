// Keys and values are bytes. Here they are strings with one character per byte, which sort like the keys of the store.

const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
const hex = (byte) => byte.charCodeAt(0).toString(16).padStart(2, "0");
const byteOf = (digits) => String.fromCharCode(parseInt(digits, 16));

export const fromText = (text) => Array.from(new TextEncoder().encode(text), (it) => String.fromCharCode(it)).join("");

/** Returns undefined unless the bytes are UTF-8. */
export function toText(bytes) {
  try {
    return decoder.decode(Uint8Array.from(bytes, (byte) => byte.charCodeAt(0)));
  } catch {
    return undefined;
  }
}

/** Reads the field `name` or `name_base64` of a record. */
export const field = (record, name) => (name in record ? fromText(record[name]) : atob(record[`${name}_base64`]));

export const toHex = (bytes) => bytes.replace(/./gs, (byte, at) => hex(byte) + (at % 16 === 15 ? "\n" : " ")).trimEnd();

export function fromHex(text) {
  const digits = text.replace(/\s/g, "");
  if (digits.length % 2 || /[^0-9a-f]/i.test(digits)) throw new Error("Enter pairs of hex digits, such as 00 ff.");
  return digits.replace(/../g, byteOf);
}

/** Returns undefined unless the bytes are UTF-8, and a reader can see each character. */
export function toVisibleText(bytes) {
  const text = toText(bytes);
  return /\p{C}|[^\S ]|^ | $/u.test(text) ? undefined : text;
}

/** Turns any key into text. Invisible characters and other bytes become \xNN, so that they can't disguise it. */
export function toEscaped(bytes) {
  const escape = (part) => part.replace(/./gs, (byte) => `\\x${hex(byte)}`);
  const text = toText(bytes)?.replace(/\p{C}|\\(?=x)|[^\S ]|^ | $/gu, (it) => escape(fromText(it)));
  return text ?? bytes.replace(/[^ -~]|\\(?=x)|^ | $/g, escape);
}

export const fromEscaped = (text) => fromText(text).replace(/\\x([0-9a-f]{2})/gi, (_, digits) => byteOf(digits));

/** Returns the first key after all keys with this prefix, or "" if there is none. */
export function prefixEnd(prefix) {
  return prefix.replace(/\xff+$/, "").replace(/.$/s, (byte) => String.fromCharCode(byte.charCodeAt(0) + 1));
}
