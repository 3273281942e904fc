// The recipes of ops/docs/reference/llm.md, with the real packages against a loopback server.

import assert from 'node:assert/strict';
import { describe, it } from 'node:test';
import { BudgetExceededError, Meter, refusalOf, StoppedError } from 'runstate-cluster-sdk';
import { startProviders, TEXT } from '../support/providers.js';
import { startClient } from '../support/verbs.js';

// Every client gets a loopback URL and explicit credentials. These variables stop the remaining lookups and traces.
for (const name of Object.keys(process.env))
  if (/^(AWS|GOOGLE|GEMINI|ANTHROPIC|OPENAI)_/.test(name)) delete process.env[name];
Object.assign(process.env, {
  ANTHROPIC_OPEN_TELEMETRY: 'false',
  AWS_CONFIG_FILE: '/dev/null',
  AWS_EC2_METADATA_DISABLED: 'true',
  AWS_SHARED_CREDENTIALS_FILE: '/dev/null',
  METADATA_SERVER_DETECTION: 'none',
});
const { createAmazonBedrock } = await import('@ai-sdk/amazon-bedrock');
const { createAnthropic } = await import('@ai-sdk/anthropic');
const { createGoogleGenerativeAI } = await import('@ai-sdk/google');
const { createOpenAI } = await import('@ai-sdk/openai');
const { AnthropicBedrock } = await import('@anthropic-ai/bedrock-sdk');
const { AnthropicVertex } = await import('@anthropic-ai/vertex-sdk');
const { BedrockRuntimeClient, ConverseCommand, ConverseStreamCommand } =
  await import('@aws-sdk/client-bedrock-runtime');
const { GoogleGenAI } = await import('@google/genai');
const { FetchHttpHandler } = await import('@smithy/fetch-http-handler');
const { generateText, streamText } = await import('ai');

const [apiKey, region, prompt] = ['test', 'us-east-1', 'Name a river.'];
const credentials = { accessKeyId: 'test', secretAccessKey: 'test' };
const authClient = { getRequestHeaders: async () => new Headers({ authorization: 'Bearer test' }) };
const [GEMINI, HAIKU] = ['gemini-2.5-flash', 'global.anthropic.claude-haiku-4-5-20251001-v1:0'];
/** The list prices of 1,000 input and 200 output tokens. */
const COSTS = { gpt: 0.00027, gemini: 0.0008, haiku: 0.002 };

async function join(stream, textOf) {
  let text = '';
  for await (const event of stream) text += textOf(event) ?? '';
  return text;
}

const aiSdk = (model) => async (streams, maxOutputTokens) => {
  const options = { model, prompt, maxOutputTokens, experimental_telemetry: { isEnabled: false } };
  if (!streams) return (await generateText(options)).text;
  return join(streamText({ ...options, onError() {} }).fullStream, ({ type, text, error }) => {
    if (type === 'error') throw error;
    return text;
  });
};

const google = (options) => async (streams, maxOutputTokens) => {
  const { models } = new GoogleGenAI(options);
  const request = { model: GEMINI, contents: prompt, config: { maxOutputTokens } };
  if (!streams) return (await models.generateContent(request)).text;
  return join(await models.generateContentStream(request), ({ text }) => text);
};

const interactions = (options) => async (stream, limit) => {
  const request = { model: GEMINI, input: prompt, generation_config: { max_output_tokens: limit }, stream };
  const response = await new GoogleGenAI(options).interactions.create(request);
  return stream ? join(response, ({ delta }) => delta?.text) : response.output_text;
};

const anthropic = (client, model) => async (stream, limit) => {
  const response = await client.messages.create({
    model,
    max_tokens: limit,
    messages: [{ role: 'user', content: prompt }],
    stream,
  });
  return stream ? join(response, ({ delta }) => delta?.text) : response.content[0].text;
};

const aws = (client) => async (streams, maxTokens) => {
  const input = {
    modelId: HAIKU,
    messages: [{ role: 'user', content: [{ text: prompt }] }],
    inferenceConfig: { maxTokens },
  };
  if (!streams) return (await client.send(new ConverseCommand(input))).output.message.content[0].text;
  return join(
    (await client.send(new ConverseStreamCommand(input))).stream,
    (event) => event.contentBlockDelta?.delta.text,
  );
};

/** The price list's provider, the cost, and a function from `fetch` and a URL to a function that makes a call. */
const RECIPES = {
  'AI SDK, OpenAI': [
    'openai',
    COSTS.gpt,
    (fetch, baseURL) => aiSdk(createOpenAI({ fetch, baseURL, apiKey })('gpt-4o-mini')),
  ],
  'AI SDK, Anthropic': [
    'anthropic',
    COSTS.haiku,
    (fetch, baseURL) => aiSdk(createAnthropic({ fetch, baseURL, apiKey })('claude-haiku-4-5')),
  ],
  'AI SDK, Google': [
    'google',
    COSTS.gemini,
    (fetch, baseURL) => aiSdk(createGoogleGenerativeAI({ fetch, baseURL, apiKey })(GEMINI)),
  ],
  "AI SDK, Google's interactions": [
    'google',
    COSTS.gemini,
    (fetch, baseURL) => aiSdk(createGoogleGenerativeAI({ fetch, baseURL, apiKey }).interactions(GEMINI)),
  ],
  'AI SDK, Bedrock': [
    'aws',
    COSTS.haiku,
    (fetch, baseURL) => aiSdk(createAmazonBedrock({ fetch, baseURL, region, ...credentials })(HAIKU)),
  ],
  '@google/genai': [
    'google',
    COSTS.gemini,
    (fetch, baseUrl) => google({ httpOptions: { fetch, baseUrl, retryOptions: { attempts: 3 } }, apiKey }),
  ],
  '@google/genai, interactions': [
    'google',
    COSTS.gemini,
    (fetch, baseUrl) => interactions({ httpOptions: { fetch, baseUrl }, apiKey }),
  ],
  '@google/genai on Vertex': [
    'google',
    COSTS.gemini,
    (fetch, baseUrl) =>
      google({
        httpOptions: { fetch, baseUrl },
        vertexai: true,
        project: 'p',
        location: 'global',
        googleAuthOptions: { authClient },
      }),
  ],
  AnthropicBedrock: [
    'aws',
    COSTS.haiku,
    (fetch, baseURL) =>
      anthropic(
        new AnthropicBedrock({ fetch, baseURL, awsRegion: region, awsAccessKey: 'test', awsSecretKey: 'test' }),
        HAIKU,
      ),
  ],
  AnthropicVertex: [
    'google',
    COSTS.haiku,
    (fetch, baseURL) =>
      anthropic(
        new AnthropicVertex({ fetch, baseURL, region: 'global', projectId: 'p', authClient }),
        'claude-haiku-4-5@20251001',
      ),
  ],
  'AWS SDK': [
    'aws',
    COSTS.haiku,
    (customFetch, endpoint) =>
      aws(
        new BedrockRuntimeClient({
          requestHandler: new FetchHttpHandler({ customFetch }),
          endpoint,
          region,
          credentials,
          defaultsMode: 'standard',
        }),
      ),
  ],
};

async function start(t, recipe, options) {
  const [started, providers, [, , connect]] = [await startClient(t), await startProviders(t), RECIPES[recipe]];
  const meter = new Meter('llm', { budget: '0.01', unmetered: 'error', runstate: started.rs, ...options });
  const attempts = [];
  const call = connect((...args) => (attempts.push(args), meter.fetch(...args)), providers.url);
  return { ...started, providers, attempts, call };
}

for (const [recipe, [provider, cost]] of Object.entries(RECIPES)) {
  describe(recipe, () => {
    it('is charged its usage, streamed or not', async (t) => {
      const { call, balance, server } = await start(t, recipe, { provider });
      assert.deepEqual([await call(false, 200), await balance()], [TEXT, { spent: cost, reserved: 0 }]);
      assert.deepEqual([await call(true, 200), await balance()], [TEXT, { spent: 2 * cost, reserved: 0 }]);
      assert.deepEqual(server.warnings, []);
    });

    it('throws a refusal that refusalOf recognizes, and does not retry it', async (t) => {
      const { rs, call, attempts, providers } = await start(t, recipe, { provider });
      for (const streams of [false, true]) {
        const error = await call(streams, 20_000).catch((error) => error);
        assert.match(error.message, /runstate: budget 'llm'/);
        const refusal = refusalOf(error);
        assert.ok(refusal instanceof BudgetExceededError);
        assert.deepEqual([refusal.code, Number(refusal.details.available)], ['INSUFFICIENT_BUDGET', 0.01]);
      }
      await rs.stop();
      assert.ok((await call(false, 200).catch(refusalOf)) instanceof StoppedError);
      assert.deepEqual([attempts.length, providers.requests], [3, 0]);
    });
  });
}

it("recognizes a refusal that ends the AI SDK's retries, and no error of the provider", async (t) => {
  const { call, providers } = await start(t, 'AI SDK, OpenAI', { provider: 'openai', rpm: 2, timeout: 0 });
  providers.failures = [400, 500];
  assert.equal(await call(false, 200).catch(refusalOf), undefined);
  const error = await call(false, 200).catch((error) => error);
  assert.deepEqual([error.name, refusalOf(error).name], ['AI_RetryError', 'TimeoutError']);
});
