// Storage page: the space's usage, when it will be full, how long it keeps ended runs, and what uses the most.
import { get } from '../lib/api.js';
import { byteSize, capitalize, num } from '../lib/format.js';
import { h } from '../lib/html.js';
import { fetchAlerts } from '../components/common/alerts.js';
import {
  banner, bar, crumbs, emptyState, head, link, mut, section, table, to, withCode,
} from '../components/common/widgets.js';

async function load() {
  const [storage, report] = await Promise.all([get('ops/storage'), fetchAlerts()]);
  return { ...storage, alert: report.attention.find((one) => one.kind === 'STORAGE') };
}

function limitRow(title, format, used, most, perDay, warn) {
  const words = `${format(used)} of ${format(most)}`;
  const growth = perDay == null ? '–' : `${perDay < 0 ? '−' : '+'}${format(Math.abs(perDay))}`;
  return [title, [h`<b>${title}</b>`, bar(words, [(used / most) * 100, warn ? 'warn' : 'acc']), words, growth]];
}

function consumerRow({ kind, scopeId, name, description, records, bytes, remedy }) {
  const url = kind === 'RUNS' ? to('runs', { parent: scopeId, state: 'ACTIVE' }) : scopeId && to('runs', scopeId);
  const title = scopeId ? link(url, capitalize(description)) : capitalize(description);
  const cells = [title, num(records), byteSize(bytes), withCode(capitalize(remedy))];
  return [`${kind}-${scopeId}-${name}`, cells];
}

function show(data) {
  const { alert, consumers, limitedBy } = data;
  const warns = (unit) => alert && limitedBy === unit;
  const limits = [
    limitRow('Records', num, data.records, data.maxRecords, data.recordsPerDay, warns('records')),
    limitRow('Size', byteSize, data.bytes, data.maxBytes, data.bytesPerDay, warns('bytes')),
  ];
  return h`${crumbs(link(to('capacity'), 'Capacity'))}
${head('Storage', `${capitalize(data.forecast)}.`)}
${alert && banner('A full space rejects new work. Apply the remedies below, or ask an operator to raise the limit.',
    alert.severity)}
${section('Limits', table(['Limit', 'Usage', '#Used', '#Growth per day'], limits))}
${section('Retention', h`<p>${capitalize(data.retention)}.</p>`)}
${section('Largest consumers', consumers.length
    ? table(['~Consumer', '#Records', '#Size', '~To reduce it'], consumers.map(consumerRow))
    : emptyState('Nothing is stored.'), mut(`by ${limitedBy}`))}`;
}

export const storage = { title: () => 'Storage', load, show };
