/** Notices in a first run what a replay could not repeat: a tool that is no step, and today's date in a request. */

import { tryJson } from '../core/runtime/json.js';
import type { StoredSummary } from './history/content.js';
import type { Store } from './history/store.js';

const NAMES_MAX = 10_000; // a program may compute the names of its steps
const TURNS_MAX = 64; // or output tools, whose results no request returns, would pile up
/** The handoffs and output tools of agent frameworks, which only steer the agent. */
const STEERING =
  /^(transfer_to_agent|handoff(_to_agent)?|exit_loop|final_(result.*|answer)|set_model_response|extract-\d+)$/;
const HANDOFF = /^transfer_(back_)?to_/;

const declared = new Set<string>();

const MONTHS = ['Jan', 'Feb', 'Mar', 'Apr', 'May', 'Jun', 'Jul', 'Aug', 'Sep', 'Oct', 'Nov', 'Dec'];
const RESULT_FIELDS = ['value', 'error', 'summary', 'content', 'task']; // of the records' bodies

// ------------------------------------------------------------------ tools
//
// A tool that has run outside the history runs again at every restart.
//
// The SDK sees no tool, only a response that calls it and a later request that returns its result. A tool is suspect if
// no step has its name, and the routine has recorded nothing in between.

/** Notes the name of a step or a `once` function. Its tool is safe even if it was denied, and so never started. */
export function declareTool(name: string): void {
  if (declared.size < NAMES_MAX) declared.add(name);
}

/** Follows the tool calls of one routine. */
export class ToolWatch {
  readonly #offered = new Set<string>();
  /** The steps, `once` calls and model calls that no tool's name explains. */
  #work = 0;
  /** The suspects of each response, and `#work` at its request. */
  #turns: { names: string[]; mark: number }[] = [];
  /** Those that `unrecorded` has found. */
  readonly #groups: string[][] = [];
  /** The suspects for which the routine has recorded work. */
  readonly #working = new Set<string>();

  constructor(private readonly repeatable: readonly RegExp[]) {}

  /** Notes the call of a step or a `once` function. */
  noteWork(name: string): void {
    if (!this.#offered.has(name)) this.#work++;
  }

  /** Notes a model call, which a tool that is an agent may have made. Returns the mark for its response. */
  noteRequest(tools: readonly string[]): number {
    tools.forEach((name) => this.#offered.add(name));
    return ++this.#work;
  }

  noteResponse(mark: number, summary: StoredSummary | undefined): void {
    const called = (summary?.calls ?? []).filter((call) => !(call.hosted || isHandoff(call))).map(({ name }) => name);
    const names = this.#suspects([...new Set(called)].sort());
    if (names.length > 0) this.#turns = [...this.#turns.slice(1 - TURNS_MAX), { names, mark }];
  }

  #suspects(names: readonly string[]): string[] {
    const patterns = [STEERING, ...this.repeatable];
    return names.filter(
      (name) => this.#offered.has(name) && !declared.has(name) && !patterns.some((each) => each.test(name)),
    );
  }

  /** Returns groups of tools of which at least one is no step, given a test for the results that a request has. */
  unrecorded(isReturned: (names: readonly string[]) => boolean): string[][] {
    const returned = this.#turns.filter(({ names }) => isReturned(names));
    this.#turns = this.#turns.filter((turn) => !returned.includes(turn));
    const groups = returned.flatMap(({ names, mark }) => {
      const suspects = this.#suspects(names); // again, because a tool may define its own step
      const work = this.#work - mark;
      if (work >= suspects.length) suspects.forEach((name) => this.#working.add(name));
      return work === 0 ? suspects.map((name) => [name]) : work < suspects.length ? [suspects] : [];
    });
    this.#groups.push(...groups);
    return groups;
  }

  /**
   * Returns the first of those groups in which no tool has recorded work at another call, finished or not.
   *
   * A tool that calls a step records nothing if its framework rejects the arguments, or if it returns early.
   */
  repeated(): string[] | undefined {
    const unfinished = this.#turns.filter(({ names, mark }) => this.#work - mark >= names.length);
    const working = new Set([...this.#working, ...unfinished.flatMap(({ names }) => names)]);
    return this.#groups.find((names) => names.every((name) => !working.has(name) && !declared.has(name)));
  }
}

/** Returns the test for a name in which `*` matches any text. */
export function toolPattern(name: string): RegExp {
  return new RegExp(`^${name.replace(/[^\w]/g, (mark) => (mark === '*' ? '.*' : `\\${mark}`))}$`);
}

/** Returns whether a tool call only names the next agent. With arguments, it might transfer money instead. */
function isHandoff(call: StoredSummary['calls'][number]): boolean {
  return HANDOFF.test(call.name) && call.arguments.replace(/\s/g, '') === '{}';
}

export function explainTools(names: readonly string[]): string {
  const listed = names.map((name) => `'${name}'`).join(', ');
  const which = names.length === 1 ? `tool ${listed}` : `at least one of the tools ${listed}`;
  return (
    `${which} is not a step, so it runs again at every wake and restart. Make it a step; the guide to frameworks has ` +
    "recipes for MCP tools. If it has no effect outside the agent and its result cannot change, list it in the queue's " +
    'repeatableTools instead.'
  );
}

// ------------------------------------------------------------------ dates
//
// A model request with today's date would be another request at a wake on a later day.
//
// The date is harmless if it comes from something that a replay repeats. The SDK cannot trace it through the handler,
// so it stays quiet if any such source has that date, in any spelling.

/** Follows where one attempt may have got today's date. */
export class DateWatch {
  #hasSource = false;
  /** The numbers of records, so that a long conversation searches each once. */
  readonly #searched = new Set<number>();

  constructor(private readonly store: Store) {}

  /** Notes JSON data that a replay gets again, but not from the history: the input, or a result of `once`. */
  noteSource(data: unknown): void {
    this.#hasSource ||= findToday(data) !== undefined;
  }

  /** Returns today's date as some texts spell it, unless it has a source. */
  findUnexplained(texts: readonly string[]): string | undefined {
    const { store } = this;
    const found = this.#hasSource || store.hasStartNote ? undefined : findToday(texts);
    if (found === undefined) return undefined;
    const records = new Set(RESULT_FIELDS.flatMap((name) => store.history.recordsWith(name)));
    const unsearched = [...records].filter(({ number }) => !this.#searched.has(number));
    this.noteSource([
      store.messageData(),
      unsearched.map(({ body }) => RESULT_FIELDS.map((name) => body[name] ?? null)),
    ]);
    unsearched.forEach(({ number }) => this.#searched.add(number));
    return this.#hasSource ? undefined : found;
  }
}

function findToday(data: unknown): string | undefined {
  const text = tryJson(() => data) ?? '';
  const now = new Date();
  const local = spellings(now.getFullYear(), now.getMonth() + 1, now.getDate());
  const utc = spellings(now.getUTCFullYear(), now.getUTCMonth() + 1, now.getUTCDate());
  return (local.exec(text) ?? utc.exec(text))?.[0];
}

/** Returns the pattern of a date, whose `month` counts from 1. sdk/fixtures/dates.json specifies it for both SDKs. */
export function spellings(year: number, month: number, day: number): RegExp {
  const name = `${MONTHS[month - 1]}[a-z]*\\.?`;
  const ordinal = `0?${day}(st|nd|rd|th)?`;
  const forms = [
    `${year}[-/]0?${month}[-/]0?${day}`,
    `(${name} +${ordinal}|${ordinal} ${name}),? (\\d\\d:\\d\\d:\\d\\d )?${year}`,
    `(0?${month}/0?${day}|0?${day}[./]0?${month})[./]${year}`,
  ];
  return new RegExp(`(?<!\\d)(${forms.join('|')})(?!\\d)`);
}
