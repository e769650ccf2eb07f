// Users' text in a form that a browser can show.

const INVISIBLE = /(?!\r\n)[^\P{Cc}\t\n]|[\u202a-\u202e\u2066-\u2069]/gu;

/** Control characters and those that reorder text become escapes. Tabs and line ends stay. */
export const visible = (text) => text.replace(INVISIBLE, (char) => `\\u${char.charCodeAt(0).toString(16).padStart(4, "0")}`);

/** Output and error messages are often written for a terminal. Values are data, and keep these codes. */
export const withoutColours = (text) => text.replace(/\x1b\[[\d;:]*[mK]|\r$/g, "");
