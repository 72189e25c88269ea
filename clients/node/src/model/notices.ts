/** The warnings of a node, and of the client. */

const REMEMBERED = 100;
const emitted: string[] = [];

/** For a call whose result has no place for it. Repeated calls must not fill the log. */
export function warnOnce(text: string): void {
  if (emitted.includes(text)) return;
  if (emitted.length === REMEMBERED) emitted.shift();
  emitted.push(text);
  process.emitWarning(text, "CalamusWarning");
}

/** The field `warnings` of a result, which is absent if there are none. */
export function warningsOf(message?: { warnings: string[] }): { warnings?: string[] } {
  return message?.warnings.length ? { warnings: message.warnings } : {};
}
