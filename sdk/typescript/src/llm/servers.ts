/** Checks the base URLs of providers, and decides which servers a call of `Meter.instrument` covers. */

import { ConfigError } from '../errors.js';

// sdk/fixtures/llm_servers.json specifies these four for both SDKs.
const PUBLIC_HOSTS = [
  /^((\w+\.)?api\.openai\.com|api\.(anthropic|deepseek|groq)\.com|openrouter\.ai|api\.together\.xyz)$/,
  /^api\.(cerebras|fireworks|mistral|perplexity|together|x)\.ai$/,
  /^(generativelanguage|([\w-]+-)?aiplatform)\.googleapis\.com$/,
  /^bedrock-runtime\.[\w-]+\.amazonaws\.com$/,
  /^[\w-]+\.(openai|services\.ai)\.azure\.com$/,
];
export const VARIABLES = [
  'ANTHROPIC_BASE_URL',
  'ANTHROPIC_API_BASE',
  'ANTHROPIC_API_URL',
  'ANTHROPIC_BEDROCK_BASE_URL',
  'ANTHROPIC_VERTEX_BASE_URL',
  'AZURE_OPENAI_ENDPOINT',
  'AZURE_API_BASE',
  'GOOGLE_GEMINI_BASE_URL',
  'GOOGLE_VERTEX_BASE_URL',
  'GEMINI_API_BASE',
  'GROQ_BASE_URL',
  'OPENAI_BASE_URL',
  'OPENAI_API_BASE',
];
// SDK 0.4.0 let the calls to these pass. They are metered in a way that refuses no call that worked there, and that lets
// its jobs resume, so they are not part of a `Coverage`.
const FURTHER_HOSTS = [
  /^([\w-]+\.cognitiveservices\.azure\.com|mtls-\w+\.api\.openai\.com)$/,
  /^(claude|aiplatform\.\w+\.rep)\.googleapis\.com$/,
  /^(bedrock-mantle|aws-external-anthropic)\.[\w-]+\.api\.aws$/,
  /^bedrock-runtime-fips\.[\w-]+\.amazonaws\.com$/,
];
export const FURTHER_VARIABLES = [
  'ANTHROPIC_AWS_BASE_URL',
  'ANTHROPIC_BEDROCK_MANTLE_BASE_URL',
  'ANTHROPIC_FOUNDRY_BASE_URL',
  'ANTHROPIC_GOOGLE_CLOUD_BASE_URL',
  'AWS_BEDROCK_BASE_URL',
];

/** The origins of the open endpoints of this process, which meter their own calls. */
export const endpoints = new Set<string>();

/** Returns a provider's base URL without its trailing slash. The error omits the URL, which may contain a key. */
export function checkUrl(url: unknown, what: string): string {
  if (typeof url === 'string' && /^https?:\/\/[^@/?#\s]+(\/[^?#\s]*)?$/i.test(url) && URL.canParse(url)) {
    return url.replace(/\/+$/, '');
  }
  throw new ConfigError(
    `${what}: must be a provider's base URL without credentials or a query, such as 'https://api.openai.com/v1'`,
  );
}

/** Returns whether a URL is on one of the further servers, whose model calls go to the meter that names no server. */
export function isFurtherServer({ origin, hostname }: URL): boolean {
  const named = FURTHER_VARIABLES.map((name) => process.env[name] ?? '').filter((url) => URL.canParse(url));
  return FURTHER_HOSTS.some((host) => host.test(hostname)) || named.some((url) => new URL(url).origin === origin);
}

/** The servers of some base URLs or, without any, the public providers and the URLs in their variables. */
export class Coverage {
  constructor(private readonly urls: readonly string[]) {}

  get isDefault(): boolean {
    return this.urls.length === 0;
  }

  /** Returns the paths of its base URLs on the server of a URL. There are none if it does not cover that server. */
  pathsOn({ origin, hostname }: URL): string[] {
    if (this.isDefault && PUBLIC_HOSTS.some((host) => host.test(hostname))) return ['/'];
    return this.#bases()
      .filter((base) => base.origin === origin)
      .map(({ pathname }) => pathname.replace(/\/*$/, '/'));
  }

  /** Returns the name of a server that both cover. */
  sharedWith(other: Coverage): string | undefined {
    if (this.isDefault && other.isDefault) return 'the public providers';
    return [...this.#bases(), ...other.#bases()].find((url) => this.pathsOn(url)[0] && other.pathsOn(url)[0])?.hostname;
  }

  /** Reads the variables each time, because a program may load its `.env` file later. */
  #bases(): URL[] {
    const urls = this.isDefault ? VARIABLES.map((name) => process.env[name] ?? '') : this.urls;
    return urls.filter((url) => URL.canParse(url)).map((url) => new URL(url));
  }
}
