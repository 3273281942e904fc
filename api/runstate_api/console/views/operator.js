// What only the operator of the cluster sees: disks, clocks, certificates, and who changed what. Its key is entered on
// page of the cluster, and stays in the tab like the other.
import { send } from '../lib/api.js';
import { ago, left, ms, now, time } from '../lib/clock.js';
import { listed } from '../lib/format.js';
import { h } from '../lib/html.js';
import { ask } from '../components/dialog.js';
import { button, id, mut, nothing, section, table } from '../components/widgets.js';

const KEY = 'runstate-operator-key';
const SHOWN = 20;
const SOON_MS = 30 * 86400000; // a certificate that ends within a month is to be renewed
const LOW_BYTES = 2 ** 30;
const FAR_MS = 500; // between clocks

let refused = '';
const key = () => sessionStorage.getItem(KEY);
export const forgetOperator = () => sessionStorage.removeItem(KEY);
export function enterOperator(text) {
  sessionStorage.setItem(KEY, text);
  refused = '';
}

/** Members by id, and the newest changes; null without a key that the cluster knows. */
export async function operatorView() {
  if (!key()) return null;
  try {
    const read = async (path) => (await send('GET', `admin/v1/${path}`, { key: key() })).json();
    const [cluster, { audit }] = await Promise.all([read('cluster'), read(`audit?limit=${SHOWN}`)]);
    return { members: new Map(cluster.members.map((member) => [member.id, member])), audit };
  } catch (error) {
    if (error.status !== 401) throw error;
    forgetOperator();
    refused = 'The cluster does not know this key.';
    return null;
  }
}

const hot = (text, bad) => (bad ? h`<b class="warnt">${text}</b>` : text);
const size = (bytes) => (bytes < 2 ** 30 ? `${Math.round(bytes / 2 ** 20)} MB` : `${(bytes / 2 ** 30).toFixed(1)} GB`);

/** Further facts about a member. */
export const memberFacts = (member) =>
  member && [
    member.freeBytes != null && ['Free on its disk', hot(size(member.freeBytes), member.freeBytes < LOW_BYTES)],
    member.clockOffsetMs != null && [
      'Clock off by',
      hot(`${member.clockOffsetMs} ms`, Math.abs(member.clockOffsetMs) > FAR_MS),
    ],
    member.certificateExpiresAt && [
      'Certificate ends in',
      hot(left(member.certificateExpiresAt), ms(member.certificateExpiresAt) - now() < SOON_MS),
    ],
  ];

const request = (row) => {
  const told = Object.entries(row.request ?? {}).map(
    ([name, value]) => `${name} ${typeof value === 'object' ? JSON.stringify(value) : value}`,
  );
  return told.length ? listed(told, 6) : mut('–');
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
        'Changes by operators and of settings',
        view.audit.length
          ? table(['When', 'What', 'Key', '~With', '#Age'], view.audit.map(auditRow))
          : nothing('None that is still kept.'),
        button('forgetOperator', 'Forget the operator key', 'quiet'),
      )
    : section(
        'For the operator',
        h`<form class="filters narrow" data-operator><input type="password" name="key" aria-label="Operator key"
          placeholder="Operator key" autocomplete="off" required><button
          class="btn">Show disks, clocks and changes</button></form><p class="badt" role="alert">${refused}</p>`,
      );

export const handOver = (leader) =>
  ask({
    title: `Hand leadership over from ${leader}?`,
    what: [
      'The follower that is furthest takes over within moments. Calls in that time are held, not refused.',
      'Leases are not lost by it.',
    ],
    verb: 'Hand over',
    keep: 'Leave it',
    safe: true,
    run: async () => {
      const response = await send('POST', 'admin/v1/cluster/transfer', { body: {}, key: key() });
      const { leader: next, term } = await response.json();
      return `${next} leads, term ${term}.`;
    },
  });
