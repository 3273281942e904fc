// What a question asks, which is any JSON value: in full, and as a line in a list.
import { shorten } from '../../lib/format.js';
import { h, visible } from '../../lib/html.js';

const INLINE_CHARACTERS = 80; // a longer string is prose, and longer JSON is indented
const DEPTH_MAX = 5; // deeper values are shown as JSON
const PREVIEW_CHARACTERS = 140;

const isContainer = (value) => typeof value === 'object' && value !== null && !JSON.isRawJSON?.(value);
const hasFields = (value) => isContainer(value) && !Array.isArray(value) && Object.keys(value).length > 0;
const isText = (value) => typeof value === 'string' && value.trim() !== '';
const hasProse = (value) =>
  isText(value)
    ? value.length > INLINE_CHARACTERS || value.includes('\n')
    : isContainer(value) && Object.values(value).some(hasProse);

/** Return a question's headline, if it has one, and its other fields. Prose comes last, so it cannot bury an amount. */
function split(data) {
  if (!hasFields(data)) return { headline: data, fields: [] };
  const headline = isText(data.text) ? data.text : undefined;
  const fields = Object.entries(data).filter(([name]) => name !== 'text' || headline === undefined);
  return { headline, fields: fields.sort(([, a], [, b]) => hasProse(a) - hasProse(b)) };
}

/** Each value has its own box, so that a string cannot pass for further fields. */
function valueBox(value, depth) {
  if (isText(value)) return h`<div class="value">${visible(value)}</div>`;
  const isExpanded = (depth === 0 && hasFields(value)) || (depth < DEPTH_MAX && hasProse(value));
  if (isExpanded) return fieldList(Object.entries(value), depth + 1);
  const indent = JSON.stringify(value).length > INLINE_CHARACTERS ? 1 : 0;
  return h`<div class="value id">${visible(JSON.stringify(value, null, indent))}</div>`;
}

const fieldList = (fields, depth) =>
  h`<dl>${fields.map(([name, value]) => h`<dt>${visible(name)}</dt><dd>${valueBox(value, depth)}</dd>`)}</dl>`;

export function questionContent(data) {
  const { headline, fields } = split(data);
  return h`<div class="asked">${headline !== undefined && valueBox(headline, 0)}${fieldList(fields, 0)}</div>`;
}

/** Return the start of the headline and of the other fields. Either can be empty. */
export function questionPreview(data) {
  const { headline, fields } = split(data);
  const textOf = (value) => (isText(value) ? value : JSON.stringify(value));
  const rest = fields.map(([name, value]) => `${name}: ${isContainer(value) && hasProse(value) ? '…' : textOf(value)}`);
  const lines = [textOf(headline) ?? '', rest.join(', ')];
  return lines.map((line) => shorten(visible(line).replace(/\s+/g, ' '), PREVIEW_CHARACTERS));
}
