// Prints the public API of the declaration file in the first argument, as JSON:
//
// - `exports`: for each export, its members, each with the names of its parameters and their options.
// - `unexported`: the package's types that a public signature mentions, but that a consumer cannot import.

import { dirname, resolve } from 'node:path';
import ts from 'typescript';

const entry = resolve(process.argv[2]);
const program = ts.createProgram([entry], {
  module: ts.ModuleKind.NodeNext,
  lib: ['lib.es2023.d.ts'],
  types: [],
  strict: true,
});
const checker = program.getTypeChecker();

const target = (symbol) => (symbol.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(symbol) : symbol);
const isOurs = (symbol) =>
  symbol.declarations?.some((node) => node.getSourceFile().fileName.startsWith(dirname(entry)));
const properties = (type) => type.getProperties().filter(isOurs);
const exported = checker.getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(entry)));

function parameterNames(signatures) {
  const parameters = signatures.flatMap((signature) => signature.parameters);
  const options = parameters.flatMap((each) => properties(checker.getTypeOfSymbol(each).getNonNullableType()));
  return [...parameters, ...options].map(({ name }) => name);
}

function members(symbol) {
  const found = properties(checker.getDeclaredTypeOfSymbol(symbol)).map((member) => [
    member.name,
    parameterNames(checker.getTypeOfSymbol(member).getCallSignatures()),
  ]);
  return Object.fromEntries(found);
}

const importable = new Set(exported.map(target));
const unexported = new Set();

/** A consumer needs no name for a base type, or for the parts of an exported alias. */
function findUnexported(node) {
  if (ts.isTypeReferenceNode(node)) {
    const symbol = target(checker.getSymbolAtLocation(node.typeName));
    const isNamed = !(symbol.flags & ts.SymbolFlags.TypeParameter);
    if (isNamed && isOurs(symbol) && !importable.has(symbol)) unexported.add(symbol.name);
  }
  ts.forEachChild(node, findUnexported);
}
for (const symbol of importable) {
  const inherited = properties(checker.getDeclaredTypeOfSymbol(symbol));
  const declarations = [symbol, ...(symbol.flags & ts.SymbolFlags.TypeAlias ? [] : inherited)].flatMap(
    (each) => each.declarations,
  );
  declarations.filter((node) => !ts.isTypeAliasDeclaration(node)).forEach(findUnexported);
}

const exports = Object.fromEntries(exported.map((symbol) => [symbol.name, members(target(symbol))]));
console.log(JSON.stringify({ exports, unexported: [...unexported].sort() }));
