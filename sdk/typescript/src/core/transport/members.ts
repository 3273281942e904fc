/** The members of the cluster, as nodes list them in the header `X-Raft-Members: n1=http://a:7070, n2`. */

import { now } from '../runtime/clock.js';

const ENTRY = /^([^\s=]+)(?:=(https?:\/\/[^\s?#@]+))?/i;

/** It is plain data, because threads exchange it. */
export interface MemberList {
  /** The URL of each member, by ID. It is `undefined` until a node has reported it. */
  urls: ReadonlyMap<string, string | undefined>;
  /** When the list was read, by `now()`. */
  heardAt: number;
}

/**
 * Passes the newest list between a client's transport and that of its renewals, which runs in another thread. Either
 * may be idle while every node that it knows is replaced.
 */
export class MemberExchange {
  latest: MemberList | undefined;

  /** `forward` must make the other thread's exchange `accept` the list. */
  constructor(private readonly forward: (list: MemberList) => void) {}

  /** Returns whether the list is the newest. */
  accept(list: MemberList): boolean {
    const newer = list.heardAt > (this.latest?.heardAt ?? -Infinity);
    if (newer) this.latest = list;
    return newer;
  }

  publish(list: MemberList): void {
    if (this.accept(list)) this.forward(list);
  }
}

/** Returns the form in which node URLs are compared. */
export function canonical(url: string): string {
  const { origin, pathname } = new URL(url);
  return origin + pathname.replace(/\/+$/, '');
}

/**
 * Parses the header of a response from `source`. A member without a usable URL keeps the one in `known`.
 *
 * An `http` URL from an `https` source is not usable, because requests to it would expose the API key.
 */
export function parseMembers(text: string, source: string, known: MemberList | undefined): MemberList {
  const urls = new Map<string, string | undefined>();
  for (const entry of text.split(',').map((each) => each.trim())) {
    const [matched, id, url] = ENTRY.exec(entry) ?? [];
    if (id === undefined) continue;
    const valid = url !== undefined && matched === entry && URL.canParse(url);
    const usable = valid && (/^https/i.test(url) || !/^https/i.test(source));
    urls.set(id, usable ? canonical(url) : known?.urls.get(id));
  }
  return { urls, heardAt: now() };
}
