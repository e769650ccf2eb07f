// Tags as users type them.

export const TAG_HINT = "Write each tag as name=value, such as customer=7.";

/** The tags in a text such as "customer=7, city = New York", or null if a part of it is no tag. */
export function tagsIn(text) {
  const parts = text.replace(/^[\s,]+|[\s,]+$/g, "").split(/(?<![=\s,])[\s,]+(?=[\w.:-]+\s*=)/).filter(Boolean);
  return parts.every((part) => /^[\w.:-]+\s*=/.test(part)) ? parts.map((part) => part.replace(/\s*=\s*/, "=")) : null;
}
