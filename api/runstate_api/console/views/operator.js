// The parts of the Cluster page that require the operator key: disks, clocks, certificates, the audit log and
// leadership transfer. Like the API key, the operator key is kept in the tab's session storage.
import { send } from '../lib/api.js';
import { ago, left, ms, now, time } from '../lib/clock.js';
import { byteSize, joinNames } from '../lib/format.js';
import { h } from '../lib/html.js';
import { confirmAction } from '../components/common/dialog.js';
import { button, emptyState, id, mut, section, table } from '../components/common/widgets.js';

const KEY = 'runstate-operator-key';
const SHOWN = 20;
const SOON_MS = 30 * 86400000; // highlight certificates that expire within 30 days
const LOW_BYTES = 2 ** 30;
const FAR_MS = 500; // highlight larger clock offsets

let keyError = '';
const key = () => sessionStorage.getItem(KEY);
export const clearOperatorKey = () => sessionStorage.removeItem(KEY);
export function setOperatorKey(text) {
  sessionStorage.setItem(KEY, text);
  keyError = '';
}

/** Fetch the members by ID and the latest audit entries. Returns null without a valid operator key. */
export async function operatorView() {
  if (!key()) return null;
  try {
    const read = async (path) => (await send('GET', `admin/v1/${path}`, { key: key() })).json();
    const [cluster, { audit }] = await Promise.all([read('cluster'), read(`audit?limit=${SHOWN}`)]);
    return { members: new Map(cluster.members.map((member) => [member.id, member])), audit };
  } catch (error) {
    if (error.status !== 401) throw error;
    clearOperatorKey();
    keyError = 'Invalid operator key.';
    return null;
  }
}

const hot = (text, bad) => (bad ? h`<b class="warnt">${text}</b>` : text);

/** Extra detail rows for a member. */
export const memberDetails = (member) =>
  member && [
    member.freeBytes != null && ['Free disk space', hot(byteSize(member.freeBytes), member.freeBytes < LOW_BYTES)],
    member.memory && [
      'Memory',
      hot(`${byteSize(member.memory.usedBytes)} of ${byteSize(member.memory.limitBytes)}`,
        member.memory.pressure !== 'OK'),
    ],
    member.clockOffsetMs != null && [
      'Clock offset',
      hot(`${member.clockOffsetMs} ms`, Math.abs(member.clockOffsetMs) > FAR_MS),
    ],
    member.certificateExpiresAt && [
      'Certificate expires in',
      hot(left(member.certificateExpiresAt), ms(member.certificateExpiresAt) - now() < SOON_MS),
    ],
  ];

const request = (row) => {
  const fields = Object.entries(row.request ?? {}).map(
    ([name, value]) => `${name} ${typeof value === 'object' ? JSON.stringify(value) : value}`,
  );
  return fields.length ? joinNames(fields, 6) : mut('–');
};
const auditRow = (row) => [
  row.id,
  [
    time(row.at),
    h`<code>${row.operation}</code>`,
    row.keyId ? id(row.keyId) : 'operator',
    request(row),
    h`${ago(row.at)} ago`,
  ],
];

export const operatorPart = (view) =>
  view
    ? section(
        'Audit log',
        view.audit.length
          ? table(['Time', 'Operation', 'Key', '~Parameters', '#Age'], view.audit.map(auditRow))
          : emptyState('No entries in the retention period.'),
        button('clearOperatorKey', 'Clear operator key', 'quiet'),
      )
    : section(
        'Operator access',
        h`<form class="filters narrow" data-operator><input type="password" name="key" aria-label="Operator key"
          placeholder="Operator key" autocomplete="off" required><button
          class="btn">Show node details and audit log</button></form><p class="badt" role="alert">${keyError}</p>`,
      );

export const transferLeadership = (leader) =>
  confirmAction({
    title: `Transfer leadership from ${leader}?`,
    what: [
      'The most up-to-date follower becomes the leader. Requests during the transfer are delayed, not rejected.',
      'Workers keep their leases.',
    ],
    verb: 'Transfer',
    keep: 'Cancel',
    safe: true,
    run: async () => {
      const response = await send('POST', 'admin/v1/cluster/transfer', { body: {}, key: key() });
      const { leader: next, term } = await response.json();
      return `${next} is now the leader, term ${term}.`;
    },
  });
