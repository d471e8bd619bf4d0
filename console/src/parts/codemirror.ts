// Sets up CodeMirror. The page loads this module when the user first opens a compose file.

import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { EditorView, highlightActiveLine, highlightSpecialChars, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { styleNonce } from "./style_nonce";

// The page's variables make both styles follow light and dark mode.
const COLOURS = HighlightStyle.define([
  { tag: tags.propertyName, color: "var(--accent)" },
  { tag: tags.string, color: "var(--good)" },
  { tag: [tags.labelName, tags.typeName, tags.keyword], color: "var(--between)" },
  { tag: [tags.comment, tags.punctuation, tags.meta], color: "var(--quiet)" },
]);
const THEME = EditorView.theme({
  "&": { height: "100%" },
  ".cm-scroller": { font: "13px/20px ui-monospace, monospace" },
  ".cm-content": { caretColor: "var(--text)" },
  ".cm-gutters": { background: "var(--back)", color: "var(--quiet)", borderColor: "var(--line)" },
  // Until the editor is scrolled into view, CodeMirror only guesses the height of its lines.
  ".cm-lineNumbers .cm-gutterElement:not(:first-child)": { minHeight: "20px" },
  ".cm-activeLine": { background: "var(--shade)" },
});

/** Show an editor with `text` in `parent`. Call the result to remove it. */
export function openEditor(parent: HTMLElement, label: string, text: string, onChange: (text: string) => void): () => void {
  const view = new EditorView({
    parent,
    doc: text,
    extensions: [
      lineNumbers(),
      history(),
      highlightActiveLine(),
      highlightSpecialChars(),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      yaml(),
      syntaxHighlighting(COLOURS),
      THEME,
      EditorView.cspNonce.of(styleNonce()),
      EditorView.contentAttributes.of({ "aria-label": label }),
      EditorView.updateListener.of((update) => update.docChanged && onChange(update.state.doc.toString())),
    ],
  });
  return () => view.destroy();
}
