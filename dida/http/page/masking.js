// What pages leave out of arguments and results. The rules are those of dida/base/masking.py.

export const HIDDEN = "(hidden)";

const SECRET_PART = /passw|passphrase|secret|token|signature|credential|cookie|authorization|apikey/i;
const SECRET_WORD = /^(?:api|auth|keys?|pass|pwd)$/i;
const WORD = /[A-Z]?[a-z]+|[A-Z]+(?![a-z])/g;
const NAME = /["']([\p{L}\p{N}_ .-]{1,100})["']\s*:\s*|\b(\w{1,100})=/gu;
const PIECE = /'(?:[^'\\]|\\.?)*'?|"(?:[^"\\]|\\.?)*"?|[\][(){},]/gs;

const looksSecret = (name) => SECRET_PART.test(name) || (name.match(WORD) ?? []).some((word) => SECRET_WORD.test(word));

function endOfValue(text, start) {
  let depth = 0;
  for (const piece of text.slice(start).matchAll(PIECE)) {
    if (depth === 0 && /^[,)\]}]$/.test(piece[0])) return start + piece.index;
    if (/^[([{]$/.test(piece[0])) depth += 1;
    else if (/^[)\]}]$/.test(piece[0])) depth -= 1;
  }
  return text.length;
}

/** The text with *** for the value of each argument or dictionary key whose name looks secret. */
export function masked(text = "") {
  let shown = "";
  let copied = 0;
  for (const found of text.matchAll(NAME)) {
    if (found.index < copied || !looksSecret(found[1] ?? found[2])) continue;
    const start = found.index + found[0].length;
    shown += `${text.slice(copied, start)}***`;
    copied = endOfValue(text, start);
  }
  return shown + text.slice(copied);
}

let isRevealing = false;

/** Whether the user has asked to see the secrets on the present page. */
export const areRevealed = () => isRevealing;
export const reveal = (yes) => { isRevealing = yes; };
export const unlessRevealed = (text = "") => (isRevealing ? text : masked(text));

/** An argument or a result of a run, as its page shows it. */
export const shownOf = (run, text) => (run.sensitive ? HIDDEN : unlessRevealed(text));
