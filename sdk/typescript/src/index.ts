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
export { reportCost, reportUnits } from './core/work/charges.js';
export { context, type RunContext, type RunInfo } from './core/work/context.js';

export { Runstate };
export type { Abortable, Duration, Moment, Per } from './config/arguments.js';
export type { ErrorLogger, JobFailure, Logger, PayloadStore, RunstateOptions } from './config/config.js';
export type { Keyed, LimitKey, QuotaMode } from './core/resources/lookup.js';
export { type Amount, decimalToMinor, minorToDecimal } from './core/runtime/money.js';
export type { NotStorable, Stored } from './core/values/payloads.js';
export { RetryLater } from './core/work/verdicts.js';
export * from './errors.js';
export type { PurgeOptions } from './runs/purges.js';
export { VERSION } from './version.js';

export type { LimitDeclaration, SlotsDeclaration } from './core/resources/declarations.js';
export type { FakeJob } from './durable/fake-routine.js';
export type { StepContent, ToolCall } from './durable/history/content.js';
export type { JobMessage } from './durable/history/store.js';
export type { BudgetOptions } from './limits/budget.js';
export type { OptionalBudget } from './limits/budget-settings.js';
export type { PerCall } from './limits/calls/wrapper.js';
export type { LimitOptions, SlotsOptions, TakeOptions } from './limits/capacity.js';
export type { OnceFunction, OnceOptions } from './limits/once/decorator.js';
export type { UnitsOption } from './limits/requirements.js';
export type { QueueDeclaration, SetupOptions } from './limits/setup.js';
export type { Failure } from './queues/failures.js';
export type { GatherOptions } from './queues/gather/gather.js';
export type { Batch, MapOptions, Row } from './queues/map/batch.js';
export type { BatchProgress } from './queues/map/progress.js';
export {
  type ForkOptions,
  Job,
  type Question,
  type ResultOptions,
  type RetryJobOptions,
  type SendMessageOptions,
  type StepsOptions,
  TaskFailedError,
  type TaskFailedFields,
} from './queues/jobs/job.js';
export type { JobStatus, WaitsFor } from './queues/jobs/job-status.js';
export type { JobStep, StepToUndo } from './queues/jobs/job-steps.js';
export type { AnswerOptions, QuestionsOptions } from './queues/jobs/question-rows.js';
export { sse, SSE_HEADERS, type SseOptions } from './queues/jobs/sse.js';
export type {
  AnswerWaitOptions,
  FailedOptions,
  FoundJob,
  JobsOptions,
  RetryFailedOptions,
  WaitingJob,
  WaitingOptions,
} from './queues/jobs/listings.js';
export type { AgentOptions, HookOptions, Queue, QueueOptions } from './queues/queue.js';
export type { Backoff, ErrorClass } from './queues/options.js';
export type { ScheduleOptions } from './queues/schedules.js';
export type { SendOptions } from './queues/sending.js';
export type { CheckReplayOptions, ReplayProblem, ReplayReport } from './queues/worker/replay-check.js';
export type { ServeOptions } from './queues/worker/worker.js';
export type { Explanation, RunDetails, RunStatus, Waits, WorkerDetails } from './runs/status.js';
export type { ChildOptions, RunOptions } from './runs/run-origins.js';
export type { SleepOptions, TogetherOptions } from './runs/timing.js';
export type { AskOptions } from './steps/asking.js';
export type { ReceiveMessageOptions, ReceiveTopicOptions, StepOptions, StepResult } from './steps/steps.js';
export type { StreamContent } from './streams/choices.js';
export type { Piece, StreamOptions } from './streams/subscriptions.js';

export { refusalOf } from './codes.js';
export type { MeterBudget, MeterLimits } from './llm/accounts/limits.js';
export type { MeteredCall, MeteredCallOptions, UsageReport } from './llm/calls.js';
export { type InstrumentOptions, Meter, type MeterOptions } from './llm/meter.js';
export type { TokenEstimate } from './llm/estimates.js';
export type { ModelPrices, PricesEntry } from './llm/prices.js';

export type { WaitOptions } from './core/waits/long-poll.js';
export * from './handles/budgets.js';
export * from './handles/claims.js';
export { type AdmittedWork, Delivery, type Resources } from './handles/deliveries.js';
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
export * from './handles/work-limits.js';
export * from './runs/barriers.js';
export { DiagnosticsAPI } from './runs/status.js';
export type {
  EventPage,
  EventsAPI,
  EventsOptions,
  RunEvent,
  RunEvents,
  WatchedEvent,
  WatchOptions,
} from './runs/events.js';
export * from './runs/timers.js';
export type { FakeFailureOptions, FakeJobOptions, Testing } from './testing/fakes.js';
export type { MissingRequest, ReplayedJob, ReplayOptions, SentRequest } from './testing/offline.js';
