// Formats numbers and commands for people. The administrative calls return 64-bit integers as strings.
// All programs accept the sizes and times that it prints.

export const number = (value) => Number(value).toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const count = (value, noun) => `${number(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
export const sum = (items, of) => items.reduce((total, item) => total + Number(of(item)), 0);
export const time = (unixMs) => new Date(Number(unixMs)).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });
export const shorten = (text, max) => (text.length > max ? `${text.slice(0, max)}…` : text);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(Math.round(bytes) / 1024 ** power).replaceAll(",", "")} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

/** Quotes each word for a shell. Returns undefined if one has a control character, which would not survive pasting. */
export function shellWords(...words) {
  if (words.some((word) => /\p{C}/u.test(word))) return undefined;
  return words.map((word) => (/^[\w.,:/@+-]+$/.test(word) ? word : `'${word.replaceAll("'", `'\\''`)}'`)).join(" ");
}

export const milliseconds = (ms) => `${number(ms).replaceAll(",", "")} ms`;

export function duration(ms) {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000 });
  const [unit, length] = units.find(([, length]) => ms >= 2 * length) ?? ["s", 1000];
  return `${Math.max(0, Math.round(ms / length))} ${unit}`;
}
