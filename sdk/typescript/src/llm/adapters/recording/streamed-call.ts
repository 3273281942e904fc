/** Puts what a program has chosen of one live model call into its job's stream. */

import type { Routine } from '../../../durable/state/routines.js';
import { type Choice, onlyTools, showsTool } from '../../../streams/choices.js';
import { hashText, type JobStream } from '../../../streams/job-streams.js';
import { type CallParts, type Part, showResults } from '../../../streams/parts.js';
import type { Json } from '../../formats/fields.js';
import { reasoningIn, resultsBackwards, Summary } from '../../formats/summaries.js';
import type { Api } from '../../usage.js';

/**
 * One call, from its request to its record. What is not chosen is not even looked for.
 *
 * A call that asks its provider for no stream may be a guardrail's or a router's. It shows only the tools that the program
 * has named, and its text is withheld unless that becomes the job's result.
 */
export class StreamedCall {
  readonly summary: Summary;
  readonly #stream: JobStream;
  readonly #choice: Choice;
  readonly #api: Api;
  readonly #parts: CallParts;
  /** Until text follows it. */
  #reasoning: Part | undefined;
  #hasReasoning = false;

  constructor({ name, number }: Routine, stream: JobStream, api: Api, asksForStream: boolean) {
    this.#stream = stream;
    this.#choice = asksForStream || stream.showsEveryCall ? stream.choice : onlyTools(stream.choice);
    this.#api = api;
    this.#parts = stream.newCall(name, number);
    this.summary = new Summary(api, this.#choice.text ? this.#parts.add('model') : undefined);
  }

  /** Notes that the request is being sent, and shows the results of tools that it has. */
  begin(readBody: () => Json): void {
    this.#stream.beginCall(this.#parts);
    const tools = this.#stream.choice.tools ? this.#stream.tools() : [];
    if (tools.length > 0) showResults(tools, resultsBackwards(readBody()));
  }

  /** Reads a whole response, or the next event of a stream. */
  add(event: Json): void {
    const text = this.#choice.reasoning ? reasoningIn(this.#api, event, !this.#hasReasoning) : '';
    if (text !== '') {
      this.#hasReasoning = true;
      this.#reasoning ??= this.#parts.add('reasoning');
      this.#reasoning.write(text);
    }
    this.summary.add(event);
    if (this.#reasoning !== undefined && this.summary.hasText && text === '') {
      this.#reasoning.end();
      this.#reasoning = undefined;
    }
  }

  /** Returns the key that the call's record must name, or `undefined` if nothing of the call may stay. */
  end({ failed, isCutOff }: { failed: boolean; isCutOff: boolean }): string | undefined {
    if (failed && !(isCutOff && this.#stream.keepCutOff(this.#parts))) return undefined;
    if (this.#choice.tools && !failed) this.#showTools();
    return this.#stream.endCall(this.#parts) ? this.#parts.id.key : undefined;
  }

  /** Returns the field of the call's record by which the job's result can be recognized as its withheld text. */
  withheldFields(): { withheldText?: string } {
    const isWithheld = this.#stream.choice.text && !this.#choice.text && this.summary.text.trim() !== '';
    return isWithheld ? { withheldText: hashText(this.summary.text) } : {};
  }

  withdraw(): void {
    this.#parts.clear();
  }

  /** A call appears only when its response is complete, because its arguments may be cut off until then. */
  #showTools(): void {
    const usedIds = new Set(this.#stream.tools().map(({ id }) => id));
    for (const call of this.summary.toolCalls().filter(({ name }) => showsTool(this.#choice, name))) {
      const tool = this.#parts.addTool(call, usedIds);
      usedIds.add(tool.id);
      if (call.isHosted) tool.show('', call.hasFailed); // its result is no message of the program's, and may be encrypted
    }
  }
}
