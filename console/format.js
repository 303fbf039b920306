// Formats numbers for people. The administrative calls return 64-bit integers as strings.

export const number = (value) => Number(value).toLocaleString("en", { maximumFractionDigits: value < 10 ? 1 : 0 });
export const count = (value, noun) => `${number(value)} ${noun}${Number(value) === 1 ? "" : "s"}`;
export const sum = (items, of) => items.reduce((total, item) => total + Number(of(item)), 0);
export const time = (unixMs) => new Date(Number(unixMs)).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "long" });
export const shorten = (text, max) => (text.length > max ? `${text.slice(0, max)}…` : text);

export function size(bytes) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(bytes, 1)) / 10));
  return `${number(bytes / 1024 ** power)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(ms) {
  const units = Object.entries({ d: 86_400_000, h: 3_600_000, min: 60_000 });
  const [unit, length] = units.find(([, length]) => ms >= 2 * length) ?? ["s", 1000];
  return `${Math.max(0, Math.round(ms / length))} ${unit}`;
}
