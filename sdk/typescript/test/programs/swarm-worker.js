// The Node twin of tests/typescript/programs/swarm_worker.py, which describes both roles.

import { setTimeout as sleep } from 'node:timers/promises';
import rs, { context } from 'runstate-cluster-sdk';
import { report } from './output.js';

const [LANGUAGE, OTHER] = ['node', 'python'];
const FIRST_ID = 1234567890123456789n;
const TEXT = 'Zoë 東京 🚀\u2028';
const isVictim = process.argv[2] === 'victim';
const lease = isVictim ? '5s' : '1m';

async function execute(what, item) {
  report('ran', { what, item, attempt: context().attempt });
  await sleep(isVictim ? 3_600_000 : 20);
  return { item, by: LANGUAGE, usd: 0.0007 };
}

function queue(language, served) {
  const name = `${language}-jobs`;
  const budget = { name: 'llm', reserve: 0.002, cost: (result) => result.usd };
  const options = { limit: 'search', budget, lease, concurrency: isVictim ? 1 : 4 };
  return served ? rs.queue(name, (item) => execute(name, item), options) : rs.queue(name, options);
}

const research = rs.once((item) => execute('research', item), { name: 'research', lease });
const ask = rs.limit(
  'search',
  rs.budget('llm', () => report('asked'), { reserve: 0.002, cost: () => 0.0004 }),
  { units: 3 },
);
const ownJobs = queue(LANGUAGE, !isVictim);
const otherJobs = queue(OTHER, isVictim);
const abandoned = (language) => ({ id: FIRST_ID, text: `abandoned by ${language}` });

async function see(what, call, item) {
  report('saw', { what, item, result: await call(item) });
}

const seeResearch = (item) => see('research', research, item);
const seeJob = (jobs, item) => see(jobs.name, jobs, item);

async function survive() {
  let tookOver = false;
  const takeOver = async () => {
    await Promise.all([seeResearch(abandoned(OTHER)), seeJob(ownJobs, abandoned(OTHER))]);
    tookOver = true;
  };
  const traffic = async () => {
    await rs.together('started', 2);
    for (let id = FIRST_ID; !tookOver; id++) {
      const item = { id, text: TEXT };
      await Promise.all([seeResearch(item), seeJob(ownJobs, item), seeJob(otherJobs, item), ask()]);
    }
  };
  await Promise.all([takeOver(), traffic()]);
  await rs.together('took over', 2);
  await Promise.all([seeResearch(abandoned(LANGUAGE)), seeJob(otherJobs, abandoned(LANGUAGE))]);
  report('finished');
}

const fallVictim = () => Promise.all([research(abandoned(LANGUAGE)), otherJobs.send(abandoned(LANGUAGE))]);

await Promise.all([rs.serve(), isVictim ? fallVictim() : survive()]);
