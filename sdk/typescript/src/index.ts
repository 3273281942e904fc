/**
 * The TypeScript SDK for runstate cluster, a coordination server for AI agent swarms.
 *
 * The default export is a `Runstate` client that reads RUNSTATE_API_KEY, RUNSTATE_SPACE_ID and RUNSTATE_ENDPOINTS on
 * first use. Its verbs are also named exports. Importing this module sends no request.
 */

import { defaultClient as runstate, Runstate } from './client.js';

export default runstate;

export const once: Runstate['once'] = runstate.once.bind(runstate);
export const limit: Runstate['limit'] = runstate.limit.bind(runstate);
export const take: Runstate['take'] = runstate.take.bind(runstate);
export const slots: Runstate['slots'] = runstate.slots.bind(runstate);
export const budget: Runstate['budget'] = runstate.budget.bind(runstate);
export const queue: Runstate['queue'] = runstate.queue.bind(runstate);
export const agent: Runstate['agent'] = runstate.agent.bind(runstate);
export const step: Runstate['step'] = runstate.step.bind(runstate);
export const ask: Runstate['ask'] = runstate.ask.bind(runstate);
export const question: Runstate['question'] = runstate.question.bind(runstate);
export const questions: Runstate['questions'] = runstate.questions.bind(runstate);
export const receive: Runstate['receive'] = runstate.receive.bind(runstate);
export const receiveAny: Runstate['receiveAny'] = runstate.receiveAny.bind(runstate);
export const part: Runstate['part'] = runstate.part.bind(runstate);
export const jobStartedAt: Runstate['jobStartedAt'] = runstate.jobStartedAt.bind(runstate);
export const jobVersion: Runstate['jobVersion'] = runstate.jobVersion.bind(runstate);
export const serve: Runstate['serve'] = runstate.serve.bind(runstate);
export const checkReplay: Runstate['checkReplay'] = runstate.checkReplay.bind(runstate);
export const sleep: Runstate['sleep'] = runstate.sleep.bind(runstate);
export const together: Runstate['together'] = runstate.together.bind(runstate);
export const setup: Runstate['setup'] = runstate.setup.bind(runstate);
export const run: Runstate['run'] = runstate.run.bind(runstate);
export const child: Runstate['child'] = runstate.child.bind(runstate);
export const use: Runstate['use'] = runstate.use.bind(runstate);
export const callThrough: Runstate['callThrough'] = runstate.callThrough.bind(runstate);
export const runId: Runstate['runId'] = runstate.runId.bind(runstate);
export const spent: Runstate['spent'] = runstate.spent.bind(runstate);
export const stop: Runstate['stop'] = runstate.stop.bind(runstate);
export const finish: Runstate['finish'] = runstate.finish.bind(runstate);
export const purge: Runstate['purge'] = runstate.purge.bind(runstate);
export const status: Runstate['status'] = runstate.status.bind(runstate);
export const configure: Runstate['configure'] = runstate.configure.bind(runstate);
export const emit: Runstate['emit'] = runstate.emit.bind(runstate);
export const events: Runstate['events'] = runstate.events;
export const testing: Runstate['testing'] = runstate.testing;
export { reportCost, reportUnits } from './operations/billing/charges.js';
export { context, type RunContext, type RunInfo } from './verbs/context.js';

export { Runstate };
export * from './errors.js';
export { RetryLater } from './operations/consuming/delays.js';
export { type Amount, decimalToMinor, minorToDecimal } from './money.js';
export { VERSION } from './version.js';
export type { Abortable, Moment } from './arguments.js';
export type { ErrorLogger, JobFailure, Logger, PayloadStore, RunstateOptions } from './config.js';
export type { Duration, Per } from './durations.js';
export type { PurgeOptions } from './operations/purges.js';
export type { Keyed, LimitKey } from './operations/limit-keys.js';
export type { NotStorable, Stored } from './operations/payloads.js';

export type { BudgetOptions } from './verbs/budget.js';
export type { OptionalBudget } from './verbs/budget-settings.js';
export type { LimitOptions, SlotsOptions, TakeOptions } from './verbs/capacity.js';
export type { LimitDeclaration, SlotsDeclaration } from './verbs/declarations.js';
export type { FakeFailureOptions } from './verbs/durable/fake-failure.js';
export type { JobStep, StepToUndo } from './verbs/job-steps.js';
export type { StepContent, ToolCall } from './operations/durable/history/content.js';
export type { JobMessage } from './operations/durable/history/store.js';
export type { AskOptions } from './verbs/durable/asking.js';
export type { AnswerOptions, QuestionsOptions } from './verbs/questions.js';
export type { FakeJob } from './verbs/durable/fake-job.js';
export type { ReceiveMessageOptions, ReceiveTopicOptions, StepOptions, StepResult } from './verbs/durable/steps.js';
export type { FailedOptions, RetryFailedOptions } from './verbs/queues/failed-jobs.js';
export type { Failure } from './verbs/queues/failures.js';
export type { GatherOptions } from './verbs/queues/gather.js';
export {
  Job,
  type Question,
  type ResultOptions,
  type RetryJobOptions,
  type SendMessageOptions,
  type StepsOptions,
  TaskFailedError,
  type TaskFailedFields,
} from './verbs/jobs.js';
export type { JobStatus, WaitsFor } from './verbs/job-status.js';
export type { AnswerWaitOptions, WaitingJob, WaitingOptions } from './verbs/queues/waiting-jobs.js';
export type { OnceFunction, OnceOptions } from './verbs/once.js';
export type { AgentOptions, HookOptions, Queue, QueueOptions, SendOptions } from './verbs/queues/queue.js';
export type { UnitsOption } from './verbs/requirements.js';
export type { Backoff, ErrorClass } from './verbs/queues/retries.js';
export type { ChildOptions, RunOptions } from './verbs/run-origins.js';
export type { ScheduleOptions } from './verbs/queues/schedules.js';
export type { CheckReplayOptions, ReplayProblem, ReplayReport } from './verbs/queues/replay-check.js';
export type { ServeOptions } from './verbs/queues/worker.js';
export type { QueueDeclaration, SetupOptions } from './verbs/setup.js';
export type { StreamContent } from './operations/streams/choices.js';
export type { Piece, StreamOptions } from './verbs/streams/pieces.js';
export { sse, SSE_HEADERS, type SseOptions } from './verbs/streams/sse.js';
export type { SleepOptions, TogetherOptions } from './verbs/timing.js';
export type { EventsOptions, RunEvent, RunEvents } from './verbs/events.js';
export type { RunStatus } from './verbs/watching.js';
export type { PerCall } from './verbs/wrapper.js';

export type { MeteredCall, MeteredCallOptions, UsageReport } from './llm/calls.js';
export type { TokenEstimate } from './llm/estimates.js';
export type { MeterBudget, MeterLimits } from './llm/limits.js';
export { type InstrumentOptions, Meter, type MeterOptions } from './llm/meter.js';
export type { ModelPrices, PricesEntry } from './llm/prices.js';
export { refusalOf } from './codes.js';

export * from './handles/barriers.js';
export * from './handles/budgets.js';
export * from './handles/claims.js';
export { type AdmittedWork, Delivery, type Resources } from './handles/deliveries.js';
export * from './handles/diagnostics.js';
export type { EventPage, EventsAPI, WatchedEvent, WatchOptions } from './handles/events.js';
export * from './handles/groups.js';
export type { HeldLease, LeaseView } from './handles/leases.js';
export * from './handles/mailboxes.js';
export * from './handles/pools.js';
export * from './handles/quotas.js';
export * from './handles/scopes.js';
export {
  type TaskOptions,
  type TaskRequirements,
  type TaskResult,
  type TaskStatus,
  TaskTicket,
} from './handles/tasks.js';
export type { WaitOptions } from './operations/long-poll.js';
export type { QuotaMode } from './operations/lookup.js';
export type { FakeJobOptions, Testing } from './verbs/durable/job-block.js';
export * from './handles/timers.js';
export * from './handles/work-limits.js';
