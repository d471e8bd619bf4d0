// Builds the page into the directory from which `shoal console` serves it.
import { build } from "esbuild";
import { copyFile, mkdir, readFile, rm, writeFile } from "node:fs/promises";

const page = new URL("../cli/console/page/", import.meta.url).pathname;

await rm(page, { recursive: true, force: true });
await mkdir(page, { recursive: true });
const { metafile } = await build({
  entryPoints: { console: "src/main.tsx" },
  outdir: page,
  bundle: true,
  splitting: true, // the page loads the code of terminal, editor and charts when it first needs it
  format: "esm",
  target: "es2022",
  minify: true,
  legalComments: "none", // they are in LICENSES.txt
  jsx: "automatic",
  jsxImportSource: "preact",
  logLevel: "warning",
  metafile: true,
});
// Code that the page shares with those parts gets a file of its own, for which the first view would wait.
const main = Object.values(metafile.outputs).find(({ entryPoint }) => entryPoint === "src/main.tsx");
for (const { kind, path } of main.imports) {
  if (kind !== "import-statement") continue;
  const shared = Object.keys(metafile.outputs[path].inputs).join(", ");
  throw new Error(`a part that is loaded later imports ${shared}: pass it what it needs as an argument`);
}
await copyFile("src/index.html", `${page}index.html`);

const { packages } = JSON.parse(await readFile("package-lock.json", "utf8"));
const shipped = Object.keys(packages).filter((path) => path !== "" && !packages[path].dev);
const licences = shipped.map(async (path) => {
  const name = path.replace(/.*node_modules\//, "");
  const text = await readFile(`${path}/LICENSE`, "utf8");
  return `${name}\n\n${text.trim()}\n`;
});
await writeFile(`${page}LICENSES.txt`, (await Promise.all(licences)).join("\n---\n\n"));
