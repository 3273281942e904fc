// Generates src/transport/schema.ts from the server's OpenAPI document, which is read from standard input.
//
//     node scripts/wire-types.js            write the file
//     node scripts/wire-types.js --check    exit with status 1 if it is outdated
//
// The output has the schemas of the routes of a space, and a `Routes` table by which requests are type-checked.

import { readFileSync, writeFileSync } from 'node:fs';
import { json } from 'node:stream/consumers';
import openapiTypescript, { astToString } from 'openapi-typescript';

const TARGET = new URL('../src/transport/schema.ts', import.meta.url);
const SPACE = /^\/v1\/spaces\/\{\w+\}(?=\/)/;
const HEADER = '// Generated from the OpenAPI document by `make generate`. Do not edit.\n\n';

function objectSchema(properties, required = Object.keys(properties)) {
  return { type: 'object', properties, required };
}

/** Describes one route as the schema of `{ query, body, response }`. */
function routeSchema(operation) {
  const query = operation.parameters.filter((parameter) => parameter.in === 'query');
  const body = operation.requestBody?.content['application/json'].schema;
  const [content] = Object.values(operation.responses['200'].content);
  return objectSchema({
    ...(query.length > 0 && {
      query: objectSchema(
        Object.fromEntries(query.map(({ name, schema }) => [name, schema])),
        query.filter(({ required }) => required).map(({ name }) => name),
      ),
    }),
    ...(body && { body }),
    response: content.schema,
  });
}

/** Adds the schemas that `value` refers to, directly or indirectly, to `found`. */
function collectReferences(value, schemas, found) {
  for (const [, name] of JSON.stringify(value).matchAll(/"#\/components\/schemas\/(\w+)"/g)) {
    if (!(name in found)) {
      found[name] = schemas[name];
      collectReferences(schemas[name], schemas, found);
    }
  }
  return found;
}

const document = await json(process.stdin);
const routes = {};
for (const [path, operations] of Object.entries(document.paths)) {
  for (const [method, operation] of Object.entries(SPACE.test(path) ? operations : {})) {
    routes[`${method.toUpperCase()} ${path.replace(SPACE, '')}`] = routeSchema(operation);
  }
}
const used = Object.entries(collectReferences(routes, document.components.schemas, {})).sort(([a], [b]) =>
  a < b ? -1 : 1,
);
const schemas = { ...Object.fromEntries(used), Routes: objectSchema(routes) };
const ast = await openapiTypescript(
  { openapi: document.openapi, info: document.info, components: { schemas } },
  { defaultNonNullable: false },
);
const text = HEADER + astToString(ast, { formatOptions: { removeComments: true } });

if (!process.argv.includes('--check')) {
  writeFileSync(TARGET, text);
} else if (readFileSync(TARGET, 'utf8') !== text) {
  console.error('sdk/typescript/src/transport/schema.ts is outdated; run `make generate` and commit');
  process.exitCode = 1;
}
