/** Exact amounts of money. Inside the SDK, an amount is a `bigint` that counts 10^-12 of a major unit. */

import { checkCount, show } from '../../config/arguments.js';
import { ConfigError } from '../../errors.js';

/** An amount in major units, such as dollars: `0.4`, `'0.40'` or `50n`. */
export type Amount = number | string | bigint;

const PLACES = 12;
const AMOUNT = /^\s*\d+(\.\d+)?([eE]-\d{1,3})?\s*$/; // with the exponent of String(0.0000004)
const PLAIN_AMOUNT = /^\s*\d+(\.\d+)?\s*$/;

type Rounding = 'down' | 'up' | 'half-up' | 'half-even';

/** Multiplies a non-negative decimal by 10^places, and rounds it to an integer. */
function scaled(decimal: string, places: number, rounding: Rounding): bigint {
  const [mantissa = '', exponent = '0'] = decimal.trim().toLowerCase().split('e');
  const [whole = '', fraction = ''] = mantissa.split('.');
  const digits = BigInt(whole + fraction);
  const shift = places + Number(exponent) - fraction.length;
  if (shift >= 0) return digits * 10n ** BigInt(shift);
  const divisor = 10n ** BigInt(-shift);
  const [quotient, rest] = [digits / divisor, digits % divisor];
  const roundsUp = {
    down: false,
    up: rest > 0n,
    'half-up': 2n * rest >= divisor,
    'half-even': 2n * rest + (quotient % 2n) > divisor,
  };
  return roundsUp[rounding] ? quotient + 1n : quotient;
}

function round(value: number, places: number): number {
  return Number(`${scaled(value.toExponential(100), places, 'half-even')}e${-places}`);
}

/** Drops the error of float arithmetic: digits beyond the 15th significant one or the 14th decimal place. */
function withoutNoise(value: number): number {
  if (round(value, 9) === value) return value;
  const magnitude = Number(value.toExponential(100).split('e')[1]);
  return round(round(value, 14 - magnitude), PLACES + 2) || value;
}

function isAmount(amount: unknown, pattern: RegExp): boolean {
  const numeric = typeof amount === 'string' ? pattern.test(amount) : ['number', 'bigint'].includes(typeof amount);
  return numeric && Number(amount) >= 0 && Number(amount) < 1e308;
}

/** Converts major units, rounding up beyond 12 decimal places. `what` names the argument in the `ConfigError`. */
export function parseAmount(amount: Amount, what: string): bigint {
  if (!isAmount(amount, AMOUNT)) {
    throw new ConfigError(`${what}: must be an amount of 0 or more, such as 0.004 or '0.004', not ${show(amount)}`);
  }
  return scaled(String(typeof amount === 'number' ? withoutNoise(amount) : amount), PLACES, 'up');
}

/** Formats an amount in major units, such as `'0.0004'`. */
export function formatAmount(amount: bigint): string {
  return minorToDecimal(amount, PLACES).replace(/\.?0*$/, '');
}

/** Returns the amount of one minor unit. */
export function minorUnit(scale: number): bigint {
  return 10n ** BigInt(PLACES - scale);
}

/**
 * Converts major units to a whole number of minor units: `'2.50'` is `'250'` at scale 2.
 *
 * A string must fit the scale exactly. A number is rounded half up from its shortest decimal form.
 */
export function decimalToMinor(amount: Amount, scale: number, what = 'amount'): string {
  checkCount(scale, 'scale', 0);
  if (!isAmount(amount, PLAIN_AMOUNT)) {
    throw new ConfigError(`${what}: must be an amount of 0 or more, such as 2.5 or '2.50', not ${show(amount)}`);
  }
  if (typeof amount === 'string' && scaled(amount, scale, 'down') !== scaled(amount, scale, 'up')) {
    throw new ConfigError(`${what}: ${show(amount)} has more than ${scale} decimal places; round it or raise scale`);
  }
  return roundToMinor(amount, scale);
}

/** Rounds a valid amount half up to minor units. */
export function roundToMinor(amount: Amount, scale: number): string {
  return String(scaled(String(amount), scale, 'half-up'));
}

/** Converts minor units to major units: `'250'` is `'2.50'` at scale 2. */
export function minorToDecimal(minor: string | bigint, scale: number): string {
  checkCount(scale, 'scale', 0);
  if (!(typeof minor === 'string' ? /^-?\d+$/.test(minor) : typeof minor === 'bigint' || Number.isSafeInteger(minor))) {
    throw new ConfigError(`minor: must be a whole number of minor units, such as '250', not ${show(minor)}`);
  }
  const value = BigInt(minor);
  const digits = String(value < 0n ? -value : value).padStart(scale + 1, '0');
  return (value < 0n ? '-' : '') + (scale ? `${digits.slice(0, -scale)}.${digits.slice(-scale)}` : digits);
}
