// Prints the package's exports, and the public members of each exported type, as JSON.

import { fileURLToPath } from 'node:url';
import ts from 'typescript';

const source = fileURLToPath(new URL('../src/', import.meta.url));
const program = ts.createProgram([`${source}index.ts`], {
  module: ts.ModuleKind.NodeNext,
  target: ts.ScriptTarget.ES2025,
  lib: ['lib.esnext.d.ts'],
  strict: true,
  types: [],
});
const checker = program.getTypeChecker();

function isPublic({ name, declarations: [declaration] = [] }) {
  return (
    declaration?.getSourceFile().fileName.startsWith(source) &&
    !/^(#|__@)/.test(name) &&
    !(ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.NonPublicAccessibilityModifier) &&
    !ts.isInternalDeclaration(declaration, declaration.getSourceFile())
  );
}

function membersOf(type) {
  const members = (type.isUnion() ? type.types : [type]).flatMap((one) => checker.getPropertiesOfType(one));
  return [...new Set(members.filter(isPublic).map(({ name }) => name))].sort();
}

const groups = { 'typescript values': [], 'typescript types': [] };
const entry = checker.getSymbolAtLocation(program.getSourceFile(`${source}index.ts`));
for (const exported of checker.getExportsOfModule(entry).sort((a, b) => (a.name < b.name ? -1 : 1))) {
  const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
  if (!isPublic(symbol)) continue;
  const typeOnly = exported.declarations.some(ts.isTypeOnlyExportDeclaration);
  if (symbol.flags & ts.SymbolFlags.Value && !typeOnly) groups['typescript values'].push(exported.name);
  if (symbol.flags & ts.SymbolFlags.Type) {
    groups['typescript types'].push(exported.name);
    groups[`typescript type ${exported.name}`] = membersOf(checker.getDeclaredTypeOfSymbol(symbol));
  }
}
console.log(JSON.stringify(groups));
