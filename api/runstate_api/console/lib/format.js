// Formatting and parsing of numbers, money and lists.

export const num = (n) => String(n).replace(/\B(?=(\d{3})+$)/g, '\u202f');
/** Capitalize the first letter. */
export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);
/** "1 task", "3 tasks". */
export const pluralize = (n, one, more = `${one}s`) => `${num(n)} ${n === 1 ? one : more}`;

/** "512 B", "1.5 MiB". */
export function byteSize(n) {
  const power = Math.min(4, Math.floor(Math.log2(n || 1) / 10));
  return power ? `${(n / 1024 ** power).toFixed(1)} ${' KMGT'[power]}iB` : `${n} B`;
}

/** Cut text to at most `most` characters. */
export const shorten = (text, most) => (text.length > most ? `${text.slice(0, most - 1)}…` : text);

/** Format an amount given in minor units, without converting it to a float. */
export function money(minor, scale = 2, currency = '') {
  const digits = String(minor).padStart(scale + 1, '0');
  const whole = num(digits.slice(0, digits.length - scale));
  return whole + (scale ? `.${digits.slice(-scale)}` : '') + (currency && ` ${currency}`);
}

/** Format an amount of a budget, reservation or event. Prefers the exact decimal field to its minor units. */
export function amountOf(row, field, scale = row.scale, currency = '') {
  if (row[field] == null) return money(row[`${field}Minor`], scale, currency);
  const [whole, places = ''] = row[field].replace('-', '').split('.');
  return (row[field].startsWith('-') ? '-' : '') + money(whole + places, places.length, currency);
}

/** The sum of these fields of a budget, in 10^-12 of its currency. */
export const budgetSum = (budget, ...fields) =>
  fields.reduce((sum, field) => sum + BigInt(minor(amountOf(budget, field), 12)), 0n);

/** The sum of these fields as a percentage of the budget's limit. */
export const budgetShare = (budget, ...fields) => share(budgetSum(budget, ...fields), budgetSum(budget, 'limit'));

/** Parse an amount into minor units. Returns null if the text is not a valid amount.
 *  A separator is accepted only between thousands, so that "1,50" is not read as 150. */
export function minor(text, scale) {
  const found = /^(\d+|[1-9]\d{0,2}(?:[\s,_]\d{3})+)(?:\.(\d*))?$/.exec(text);
  const part = found?.[2] ?? '';
  return found && part.length <= scale ? String(BigInt(found[1].replace(/\D/g, '') + part.padEnd(scale, '0'))) : null;
}

/** A percentage, computed with BigInt because amounts can exceed the precision of a float.
 *  Any use fills a limit of 0. */
const share = (part, whole) => (whole ? Number((part * 10000n) / whole) / 100 : part ? 100 : 0);

/** "a", "a and b", "a, b and 3 more". */
export function joinNames(names, most = 3) {
  if (names.length < 2) return names[0] ?? '';
  const shown = names.slice(0, names.length > most + 1 ? most : names.length);
  const rest = names.length - shown.length;
  return rest ? `${shown.join(', ')} and ${rest} more` : `${shown.slice(0, -1).join(', ')} and ${shown.at(-1)}`;
}
