/**
 * Chooses the forward proxy of each endpoint from the `proxy` setting: a URL, `env` or `none`.
 *
 * The rules are those of the Python SDK, and `sdk/fixtures/proxies.json` lists them. No message repeats a value, because
 * it may contain a password.
 */

import { BlockList, isIP } from 'node:net';
import { ConfigError } from '../errors.js';

export interface Proxy {
  /** The URL without credentials. */
  url: string;
  /** The `Proxy-Authorization` header. */
  authorization: string | undefined;
}

const EXAMPLE = 'http://proxy.example.com:3128';
const PROXY_URL = /^http:\/\/(?:([^\s/?#]*)@)?((?:[\w-]+\.)*[\w-]+\.?|\[[\da-f:.]+\])(?::(\d{1,5}))?\/?$/i;
const WITH_PORT = /^(\[.*\]|[^:]*):(\d{1,5})$/;

/** Returns the proxy of each endpoint that has one. `given` is the `proxy` option. Throws `ConfigError`. */
export function chooseProxies(given: unknown, endpoints: readonly string[]): Record<string, Proxy> {
  if (given !== undefined && given !== null && typeof given !== 'string') {
    throw new ConfigError(`proxy: must be a string, such as '${EXAMPLE}', 'env' or 'none'`);
  }
  const source = given?.trim() ? 'proxy' : 'RUNSTATE_PROXY';
  const setting = proxySetting(given);
  if (setting.toLowerCase() === 'none') return {};
  const standard = setting.toLowerCase() === 'env';
  if (!standard && !setting.includes('://')) {
    throw new ConfigError(`${source}: must be a URL such as ${EXAMPLE}, 'env' or 'none'`);
  }
  return Object.fromEntries(
    endpoints.flatMap((endpoint) => {
      const proxy = standard ? fromEnvironment(new URL(endpoint)) : parseProxy(setting, source);
      return proxy === undefined ? [] : [[endpoint, proxy]];
    }),
  );
}

/** Returns the `proxy` option, or its default. */
export function proxySetting(given: string | null | undefined): string {
  return given?.trim() || process.env.RUNSTATE_PROXY?.trim() || 'none';
}

function parseProxy(text: string, source: string): Proxy {
  if (/^socks/i.test(text)) {
    throw new ConfigError(`${source}: SOCKS proxies are not supported; use an HTTP proxy, such as ${EXAMPLE}`);
  }
  if (/^https:\/\//i.test(text)) {
    throw new ConfigError(
      `${source}: TLS to the proxy is not supported; use its http:// URL. Requests to https endpoints stay encrypted.`,
    );
  }
  const [, credentials, host, port = '80'] = PROXY_URL.exec(text) ?? [];
  const url = `http://${host?.toLowerCase()}:${Number(port)}`;
  if (host === undefined || Number(port) === 0 || !URL.canParse(url)) {
    throw new ConfigError(
      `${source}: is not a valid proxy URL; use a URL such as ${EXAMPLE}, and percent-encode special characters in ` +
        'the user name and password',
    );
  }
  if (!credentials) return { url, authorization: undefined };
  // Decoded byte by byte, because `decodeURIComponent` rejects a stray `%` and bytes that are not UTF-8.
  const bytes = Buffer.from(credentials.includes(':') ? credentials : `${credentials}:`)
    .toString('latin1')
    .replace(/%([\da-f]{2})/gi, (_, hex: string) => String.fromCharCode(parseInt(hex, 16)));
  return { url, authorization: `Basic ${Buffer.from(bytes, 'latin1').toString('base64')}` };
}

function fromEnvironment({ protocol, hostname, port }: URL): Proxy | undefined {
  const host = hostname.replace(/^\[|[\].]$/g, '');
  const entries = variable('no_proxy')
    .value.toLowerCase()
    .match(/[^\s,]+/g)
    ?.map((entry) => entry.replace(new RegExp(`^${protocol}//([^/]+)/?$`), '$1')); // it may have the URL's scheme
  if (entries?.some((entry) => exempts(entry, host, Number(port || (protocol === 'https:' ? 443 : 80))))) return;
  const found = [variable(`${protocol.slice(0, -1)}_proxy`), variable('all_proxy')].find(({ value }) => value);
  return found && parseProxy(found.value.includes('://') ? found.value : `http://${found.value}`, found.name);
}

/** Reads a standard variable. The lower-case one wins, even if it is empty. */
function variable(lower: string): { name: string; value: string } {
  // Under CGI, a visitor's `Proxy` header arrives as HTTP_PROXY.
  const cgi = lower === 'http_proxy' && process.env.REQUEST_METHOD !== undefined;
  const name = process.env[lower] !== undefined || cgi ? lower : lower.toUpperCase();
  return { name, value: process.env[name]?.trim() ?? '' };
}

/** Returns whether an entry of NO_PROXY matches: `*`, a domain, an IP address or a network, with an optional port. */
function exempts(entry: string, host: string, port: number): boolean {
  const [, pattern = entry, only = port] = WITH_PORT.exec(entry) ?? [];
  if (Number(only) !== port) return false;
  if (pattern === '*') return true;
  const version = isIP(host);
  if (version === 0) return `.${host}`.endsWith(`.${pattern.replace(/^\*?\.+|\.+$/g, '')}`);
  const [family, width] = version === 4 ? (['ipv4', 32] as const) : (['ipv6', 128] as const);
  const [, network = '', bits = width] = /^\[?([^/\]]+)\]?(?:\/(\d+))?$/.exec(pattern) ?? [];
  if (isIP(network) !== version || Number(bits) > width) return false;
  const networks = new BlockList();
  networks.addSubnet(network, Number(bits), family);
  return networks.check(host, family);
}
