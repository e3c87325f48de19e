// Prints what programs can use of a built package for Node: each export of each entry point, and the
// properties, parameters and results that can be reached from it. A union has a line for each member.
//
// Usage: node names.cjs PACKAGE

const path = require("node:path");
const ts = require("typescript");

const root = path.resolve(process.argv[2]);
const entries = Object.entries(require(`${root}/package.json`).exports)
  .filter(([, file]) => file.endsWith(".js"))
  .map(([entry, file]) => [entry, path.join(root, file.replace(/js$/, "d.ts"))]);
const options = { strict: true, module: ts.ModuleKind.Node16, target: ts.ScriptTarget.ES2022 };
const program = ts.createProgram(entries.map(([, file]) => file), options);
const checker = program.getTypeChecker();

function isOurs(symbol) {
  return symbol?.declarations?.some((node) => node.getSourceFile().fileName.startsWith(root));
}

function isPublic(property) {
  const modifiers = property.valueDeclaration && ts.getCombinedModifierFlags(property.valueDeclaration);
  return !/^#|^__@/.test(property.name) && !(modifiers & ts.ModifierFlags.Private);
}

// `outer` has the types on the way here, so that a type which contains itself comes to an end.
function describe(name, type, outer) {
  console.log(name);
  if (outer.includes(type)) return;
  const inner = (suffix, part) => describe(name + suffix, part, [...outer, type]);
  if (type.isUnionOrIntersection()) return type.types.forEach((member) => inner("", member));
  if (!isOurs(type.symbol)) {
    console.log(`${name}: ${type.symbol?.name ?? checker.typeToString(type)}`);
    const parts = type.aliasTypeArguments ?? type.typeArguments ?? [];
    return parts.forEach((part) => inner("<>", part));
  }
  for (const property of type.getProperties().filter(isOurs).filter(isPublic)) {
    inner(`.${property.name}`, checker.getTypeOfSymbol(property));
  }
  for (const signature of [...type.getCallSignatures(), ...type.getConstructSignatures()]) {
    signature.parameters.forEach((parameter, place) => inner(`(${place})`, checker.getTypeOfSymbol(parameter)));
    inner("()", signature.getReturnType());
  }
}

for (const [entry, file] of entries) {
  const entryPoint = checker.getSymbolAtLocation(program.getSourceFile(file));
  for (const exported of checker.getExportsOfModule(entryPoint)) {
    const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
    const isValue = symbol.flags & ts.SymbolFlags.Value;
    const type = isValue ? checker.getTypeOfSymbol(symbol) : checker.getDeclaredTypeOfSymbol(symbol);
    describe(`${entry} ${exported.name}`, type, []);
  }
}
