// Fall back to another provider with the AI SDK, both after a 429 and during the pause that it starts.

import { anthropic } from '@ai-sdk/anthropic';
import { openai } from '@ai-sdk/openai';
import { generateText, type LanguageModel } from 'ai';
import { Meter } from 'runstate-cluster-sdk';

const { ANTHROPIC_BASE_URL = 'https://api.anthropic.com', OPENAI_BASE_URL = 'https://api.openai.com' } = process.env;
const budgets = { models: '50' };
new Meter('anthropic', { rpm: 50, budgets, timeout: '1s' }).instrument(ANTHROPIC_BASE_URL);
new Meter('openai', { rpm: 500, budgets }).instrument(OPENAI_BASE_URL);

export async function answer(prompt: string): Promise<string> {
  const ask = (model: LanguageModel, maxRetries: number) =>
    generateText({ model, prompt, maxRetries, maxOutputTokens: 200 });
  const reply = await ask(anthropic('claude-haiku-4-5'), 0).catch(() => ask(openai('gpt-4o-mini'), 2));
  return reply.text;
}
