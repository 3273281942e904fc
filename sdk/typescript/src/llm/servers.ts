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
// The further servers are metered like those above. They are listed apart, because a history that began before format 4
// has no records of the calls to them.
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

/** Like `Coverage.pathsOn`, for the further servers. They go to the meter that names no server. */
export function furtherPathsOn(url: URL): string[] {
  return FURTHER_HOSTS.some((host) => host.test(url.hostname)) ? ['/'] : pathsOn(url, basesIn(FURTHER_VARIABLES));
}

/** Returns the paths of the base URLs that are on the server of a URL. */
function pathsOn({ origin }: URL, bases: readonly URL[]): string[] {
  return bases.filter((base) => base.origin === origin).map(({ pathname }) => pathname.replace(/\/*$/, '/'));
}

/** Reads the variables each time, because a program may load its `.env` file later. */
function basesIn(variables: readonly string[]): URL[] {
  return variables.flatMap((name) => URL.parse(process.env[name] ?? '') ?? []);
}

/** The servers of some base URLs or, without any, the public providers and the URLs in their variables. */
export class Coverage {
  constructor(private readonly urls: readonly string[]) {}

  get isDefault(): boolean {
    return this.urls.length === 0;
  }

  /** Returns the paths of its base URLs on the server of a URL. There are none if it does not cover that server. */
  pathsOn(url: URL): string[] {
    return this.isDefault && PUBLIC_HOSTS.some((host) => host.test(url.hostname)) ? ['/'] : pathsOn(url, this.#bases());
  }

  /** Returns the name of a server that both cover. */
  sharedWith(other: Coverage): string | undefined {
    if (this.isDefault && other.isDefault) return 'the public providers';
    return [...this.#bases(), ...other.#bases()].find((url) => this.pathsOn(url)[0] && other.pathsOn(url)[0])?.hostname;
  }

  #bases(): URL[] {
    return this.isDefault ? basesIn(VARIABLES) : this.urls.map((url) => new URL(url));
  }
}
