/** The client's fixed timers. They are not options: only the SDK's own tests change them, so read one where it is used. */
export const timings = {
  /** How long opening a connection may take. */
  connectMs: 1500,
  /** The timeout of a request's first attempt. */
  firstAttemptMs: 2500,
  /** How long a long poll waits before it checks that its host responds, and how long that check may take. */
  silenceCheckMs: 3500,
  /** The grace period after the timeout of a wait, for retries. */
  overtimeMs: 2000,
  /** How long the client resends an abandoned request, to learn what it must release. */
  orphanReplayMs: 2000,
  /** How long the end of the process, or closing the client, waits for a background task. */
  graceMs: 3000,
  /** How long a shutdown waits for the budget charges of unfinished handlers. */
  chargeWaitMs: 1000,
  /** The interval between reads of a run's state while a call is in progress. */
  runPollMs: 5000,
  /** For how long a meter relies on its list of the limits that are stored under its name. */
  storedLimitsMs: 10_000,
  /** The interval between checks whether running jobs were cancelled. */
  cancellationPollMs: 1500,
  /** How long an open long poll for cancellations is kept, because replacing it costs a new connection. */
  replaceWatchMs: 5000,
  /** The interval between checks whether a durable job can pause. */
  pauseCheckMs: 500,
  /** The interval between reads of a durable job's messages while it waits for other jobs. */
  messagePollMs: 5000,
  /** How long a durable job waits for other jobs before its worker suggests `pauseAfter`. */
  pauseHintMs: 60_000,
  /** How long a stream that nobody reads may hold up a step or a wait before the worker warns. */
  unreadStreamMs: 3000,
  /** How long a handler may make no call before the worker suspects that a limiter has lost its slots. */
  idleHandlerMs: 60_000,
  /** The longest interval between renewals of a lease, however long it is. */
  renewalMs: Infinity,
  /** A slower renewal suggests that the cluster is overloaded, so the client stretches its leases. */
  slowRenewalMs: 2000,
  /** The first pause within one round of tries at the payload store. */
  storeRetryMs: 100,
  /** The deadline of such a round, without the time for its transfer. */
  storeRoundMs: 30_000,
  /** The longest pause between two rounds. */
  storePauseMs: 30_000,
};
