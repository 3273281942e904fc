// Stands for your provider of sandboxes. Creating or removing a name twice must be harmless.

import fs from 'node:fs';

export function create(name: string): void {
  fs.mkdirSync('boxes', { recursive: true });
  fs.writeFileSync(`boxes/${name}`, 'ran ');
}

export function run(name: string, command: string): string {
  return fs.readFileSync(`boxes/${name}`, 'utf8') + command;
}

export function remove(name: string): void {
  fs.rmSync(`boxes/${name}`, { force: true });
}
