/**
 * Decides which duration each renewal of a lease names, and which one the holder may rely on.
 *
 * A renewal sets the lease's end to the duration that it names, or else to the last one that was named. A delayed renewal,
 * for example from a paused node, can be applied after later ones and shorten the lease.
 */

/** The duration that the cluster grants if a request names none. */
export const DEFAULT_SECONDS = 30;
export const STRETCHED_SECONDS = 120;
/** The fraction of a lease after which it is renewed. */
export const RENEW_SHARE = 1 / 3;

export class LeaseDuration {
  /** The duration that the program chose. Without one, the lease can be stretched. */
  chosen: number | undefined;
  #guaranteed: number;
  /** The cluster's duration, or `undefined` while a change is unanswered. */
  #confirmed: number | undefined;
  /** The number of renewals in flight that name a duration. */
  #outstanding = 0;
  /** The shortest duration among those and the renewals that overlapped them. */
  #shortest: number;
  /** The shortest duration of a renewal whose copy may arrive at any time. */
  #doubted = Infinity;

  constructor(chosen: number | undefined) {
    this.chosen = chosen;
    this.#guaranteed = this.seconds;
    this.#confirmed = this.seconds;
    this.#shortest = this.seconds;
  }

  /** The duration while the lease is not stretched. */
  get seconds(): number {
    return this.chosen ?? DEFAULT_SECONDS;
  }

  /** The minimum duration, even if a delayed renewal still arrives. */
  get guaranteed(): number {
    return this.#guaranteed;
  }

  /**
   * Returns the duration that the next renewal names, or `undefined` if it keeps the previous one.
   *
   * A stretchable lease names a duration only to change it. Otherwise a delayed copy of any earlier renewal could shorten
   * the stretched lease, and another worker could take over while this one still relies on it.
   */
  toRequest(stretch: boolean): number | undefined {
    if (this.chosen !== undefined) return this.chosen;
    const canStretch = this.#doubted >= STRETCHED_SECONDS; // or a copy of its return to the default may still arrive
    const wanted = stretch && canStretch ? STRETCHED_SECONDS : DEFAULT_SECONDS;
    return wanted === this.#confirmed ? undefined : wanted;
  }

  /** Records that a renewal is being sent. With a duration, it may shorten the lease even without a response. */
  noteSent(seconds: number | undefined): void {
    if (seconds === undefined) return;
    this.#confirmed = undefined;
    this.#shortest = this.#outstanding > 0 ? Math.min(this.#shortest, seconds) : seconds;
    this.#guaranteed = Math.min(this.#guaranteed, seconds);
    this.#outstanding++;
  }

  /** Records a successful renewal. Of overlapping renewals the shortest counts, because it may be applied last. */
  noteRenewed(seconds: number | undefined, inDoubt: boolean): void {
    if (seconds === undefined) return;
    this.#outstanding--;
    if (inDoubt) this.#doubted = Math.min(this.#doubted, seconds);
    if (this.#outstanding === 0) this.#confirmed = seconds;
    this.#guaranteed = Math.min(this.#shortest, this.#doubted);
  }

  /** Records a renewal that has failed, and may still reach the cluster. */
  noteFailed(seconds: number | undefined): void {
    if (seconds === undefined) return;
    this.#outstanding--;
    this.#doubted = Math.min(this.#doubted, seconds);
  }
}
