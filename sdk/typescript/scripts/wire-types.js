// Reads the server's OpenAPI document from standard input and prints src/core/transport/schema.ts. `make generate` runs it.
//
// The output has the schemas of the routes of a space, and a `Routes` table by which requests are type-checked.

import { json } from 'node:stream/consumers';
import openapiTypescript, { astToString } from 'openapi-typescript';

const SPACE = /^\/v1\/spaces\/\{\w+\}(?=\/)/;
const HEADER = '// Generated from the OpenAPI document by `make generate`. Do not edit.\n\n';

function objectSchema(properties, required = Object.keys(properties)) {
  return { type: 'object', properties, required };
}

/** Describes one route as the schema of `{ query, body, response }`. */
function routeSchema(operation) {
  const query = operation.parameters.filter((parameter) => parameter.in === 'query');
  const body = operation.requestBody?.content['application/json'].schema;
  const [content] = Object.values((operation.responses['200'] ?? operation.responses['201']).content);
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
const ast = await openapiTypescript({ openapi: document.openapi, info: document.info, components: { schemas } });
process.stdout.write(HEADER + astToString(ast, { formatOptions: { removeComments: true } }));
