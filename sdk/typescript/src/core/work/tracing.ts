/**
 * Carries a W3C trace context with each job, and records spans by OpenTelemetry's messaging conventions.
 *
 * `@opentelemetry/api` is optional. Without it, a handler passes its job's context on to the jobs that it sends.
 */

import type * as OpenTelemetry from '@opentelemetry/api';
import { debug, describeError, isError, stackTrace } from '../runtime/log.js';
import type { Message } from './deliveries.js';
import { currentJob } from './job-context.js';

type Api = typeof OpenTelemetry;

const REPLAYED = 'runstate.replayed';
const TRACESTATE = /^[\t -~]{1,512}$/; // what the cluster stores
const TRACEPARENT = /^[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})/;

/** The fields of a job that hold its trace context. */
export interface TraceFields {
  traceparent?: string | undefined;
  tracestate?: string | undefined;
}

/** A span in progress. It does nothing after it has ended, or without OpenTelemetry. */
export interface JobSpan {
  set(attributes: Record<string, string | number | undefined>): void;
  fail(error: unknown): void;
  end(): void;
}

const NO_SPAN: JobSpan = { set() {}, fail() {}, end() {} };

let api: Api | undefined;
let loading: Promise<void> | undefined;

/** Loads OpenTelemetry's API if it is installed. */
export function loadTracing(): Promise<void> {
  return (loading ??= load());
}

async function load(): Promise<void> {
  try {
    api = await import('@opentelemetry/api');
  } catch (error) {
    debug('failed to load @opentelemetry/api: %s', error);
  }
}

/** Calls `send` with the trace context for the jobs that it sends. Inside an active span, that is of a new span. */
export async function traceSend<T>(queue: string, send: (trace: TraceFields, span: JobSpan) => Promise<T>): Promise<T> {
  await loadTracing();
  const active = api?.trace.getSpanContext(api.context.active());
  if (api === undefined || active === undefined || !api.trace.isSpanContextValid(active)) {
    const { traceparent, tracestate } = currentJob()?.delivery.message ?? {};
    return send({ traceparent, tracestate }, NO_SPAN);
  }
  return inSpan(api, 'send', queue, { kind: api.SpanKind.PRODUCER }, api.context.active(), async (span, context) => {
    try {
      // If the program suppresses tracing, the new span is invalid.
      return await send(api!.trace.isSpanContextValid(context) ? toFields(context) : {}, span);
    } catch (error) {
      span.fail(error);
      throw error;
    }
  });
}

/** Runs an attempt in a span that follows the job's producer. `work` decides what is a failure. Call `loadTracing` first. */
export function traceAttempt(queue: string, job: Message, work: (span: JobSpan) => Promise<void>): Promise<void> {
  if (api === undefined) return work(NO_SPAN);
  const producer = fromFields(api, job);
  const parent = producer ? api.trace.setSpanContext(api.ROOT_CONTEXT, producer) : api.ROOT_CONTEXT;
  const options = {
    kind: api.SpanKind.CONSUMER,
    links: producer && [{ context: producer }],
    attributes: { 'messaging.message.id': job.taskId, 'runstate.key': job.taskKey, 'runstate.attempt': job.attempt },
  };
  return inSpan(api, 'process', queue, options, parent, work);
}

/** Marks the program's active span if a durable job replays its call. A paid call in that span reverses the mark. */
export function traceModelCall({ isReplayed }: { isReplayed: boolean }): void {
  const span: (OpenTelemetry.Span & { attributes?: object }) | undefined = api?.trace.getSpan(api.context.active());
  const attributes = span?.attributes ?? {};
  const isOwn = 'runstate.attempt' in attributes;
  if (!isOwn && (isReplayed || REPLAYED in attributes)) span?.setAttribute(REPLAYED, isReplayed);
}

async function inSpan<T>(
  { trace, context, SpanStatusCode }: Api,
  operation: 'send' | 'process',
  queue: string,
  options: OpenTelemetry.SpanOptions,
  parent: OpenTelemetry.Context,
  work: (span: JobSpan, context: OpenTelemetry.SpanContext) => Promise<T>,
): Promise<T> {
  const attributes = {
    'messaging.system': 'runstate',
    'messaging.operation.type': operation,
    'messaging.operation.name': operation,
    'messaging.destination.name': queue,
    ...options.attributes,
  };
  const started = trace.getTracer('runstate').startSpan(`${operation} ${queue}`, { ...options, attributes }, parent);
  const open = (): OpenTelemetry.Span | undefined => (started.isRecording() ? started : undefined);
  const span: JobSpan = {
    set: (more) => void open()?.setAttributes(more),
    fail(error) {
      const text = describeError(error);
      const [, name = '_OTHER', message = text] = (isError(error) && /^(.+?): (.*)$/s.exec(text)) || [];
      open()?.recordException({ name, message, stack: stackTrace(error) });
      open()?.setAttribute('error.type', name).setStatus({ code: SpanStatusCode.ERROR, message: text });
    },
    end: () => open()?.end(),
  };
  try {
    return await context.with(trace.setSpan(parent, started), () => work(span, started.spanContext()));
  } finally {
    span.end();
  }
}

/** The format is always W3C's, whichever propagator the program has chosen for its own requests. */
function toFields({ traceId, spanId, traceFlags, traceState }: OpenTelemetry.SpanContext): TraceFields {
  const flags = traceFlags.toString(16).padStart(2, '0');
  const state = traceState?.serialize() ?? '';
  return {
    traceparent: `00-${traceId}-${spanId}-${flags}`.toLowerCase(),
    tracestate: TRACESTATE.test(state) ? state : undefined,
  };
}

function fromFields(api: Api, { traceparent = '', tracestate }: TraceFields): OpenTelemetry.SpanContext | undefined {
  const [, traceId = '', spanId = '', flags = ''] = TRACEPARENT.exec(traceparent) ?? [];
  const traceState = tracestate ? api.createTraceState(tracestate) : undefined;
  const context = { traceId, spanId, traceFlags: parseInt(flags, 16), traceState, isRemote: true };
  return api.trace.isSpanContextValid(context) ? context : undefined;
}
