/**
 * Builds a request's conversation from the parts that several formats share.
 *
 * Histories store hashes of these forms, so a change makes the jobs in progress diverge.
 */

import { canonicalJson } from '../../core/identity/keys.js';
import { parse } from '../../core/runtime/json.js';
import type { Conversation } from './base.js';
import { at, isObject, type Json, textAt } from './fields.js';
import { derive } from './items.js';

const SILENT_ROLES = ['system', 'developer', 'tool', 'function'];
const TEXTS = ['text', 'input_text', 'output_text'];
const CALLS = ['function_call', 'custom_tool_call', 'tool_use', 'server_tool_use', 'mcp_tool_use'];
const REASONING = ['reasoning', 'thinking', 'redacted_thinking', 'thought'];
const RESULT_ENDINGS = ['tool_result', 'function_result', '_call_output', 'tool_search_output'];
const CACHE_MARKERS = ['cache_control', 'prompt_cache_breakpoint'];

export interface Message {
  role: string;
  content: Json[];
}

interface Fields<T> {
  messages: T[];
  /** Returns the role and the parts of a message, which depend on nothing else. */
  read: (message: T) => Message;
  /** The names of the tools that are offered. */
  tools: string[];
  structured: boolean;
  /** The field that names the previous response. It identifies a turn even without messages. */
  previous?: string;
  /** The fields that name other stored context, which can be the same in every turn. */
  stored?: string[];
}

/** Returns the conversation of a request. */
export function conversation<T>(body: Json, fields: Fields<T>): Conversation {
  const { messages, read, tools, structured, previous, stored = [] } = fields;
  const spoken = messages
    .map((message) => derive(message, read))
    .filter(({ role, content }) => content.length > 0 && !SILENT_ROLES.includes(role));
  const names = (previous ? [previous, ...stored] : stored).filter((name) => (at(body, name) ?? null) !== null);
  const context = Object.fromEntries(names.map((name) => [name, body[name]]));
  const said = spoken.length > 0 || (previous && previous in context) ? { messages: spoken, ...context } : body;
  return { said, tools: [...new Set(tools)].filter(Boolean).sort(), structured };
}

/** Returns the items of a field that holds an array, one item or nothing. */
export function listed(value: unknown): unknown[] {
  return [value ?? []].flat();
}

/** Returns the part for a text, or none if it is empty. */
export function textPart(text: unknown): Json[] {
  return (text ?? '') === '' ? [] : [{ text }];
}

/** Returns the part for a tool call. Arguments stay text if they are not JSON, or too deep for a hash. */
export function callPart(name: unknown, given: unknown): Json[] {
  return [{ tool: name ?? null, arguments: typeof given === 'string' ? parseArguments(given) : (given ?? null) }];
}

function parseArguments(text: string): unknown {
  try {
    canonicalJson({ messages: [{ content: [{ arguments: JSON.parse(text) as unknown }] }] }); // also refuses infinity
    return parse(text);
  } catch {
    return text;
  }
}

/** Returns the part for media or an unknown block, which is whole except for the fields in `omitted`. */
export function blockPart(block: Json, omitted: string[]): Json[] {
  const fields = Object.entries(block).filter(([name]) => !omitted.includes(name));
  return fields.length > 0 ? [{ block: Object.fromEntries(fields) }] : [];
}

/** Returns the parts of a string, or of content blocks that have a `type`. */
export function partsOf(content: unknown): Json[] {
  return listed(content).flatMap((block) => {
    if (!isObject(block)) return textPart(block);
    const type = textAt(block, 'type');
    if (TEXTS.includes(type)) return textPart(block.text);
    if (CALLS.includes(type)) return callPart(block.name, block.arguments ?? block.input);
    if (REASONING.includes(type) || RESULT_ENDINGS.some((ending) => type.endsWith(ending))) return [];
    return blockPart(block, CACHE_MARKERS);
  });
}

/** Returns the name of a tool that has a `type`, or that type if it has no name. */
export function toolName(tool: Json): string {
  const type = textAt(tool, 'type');
  return textAt(tool, 'name') || textAt(tool, type || 'function', 'name') || type;
}
