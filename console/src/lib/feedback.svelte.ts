// Confirmation dialogs and short notices. `Feedback.svelte` shows them.

import { isBoundExceeded, withBound, type Bound } from '../api/bound';
import { messageOf } from '../api/http';
import { count, plural } from './format';

export interface Confirmation {
  title: string;
  /** What will be destroyed, with numbers. */
  text: string;
  /** The button's label, such as "Purge 12 messages". */
  action: string;
  /** Text that the user must type first. */
  mustType?: string;
  /** The number that the text shows, if `run` would also destroy what is added during the question. */
  counted?: { noun: string; shown: number; current: () => Promise<number> };
  /** The change. If it throws, the dialog shows the error and stays open. */
  run: (bound: Bound) => Promise<unknown>;
  /** The question to ask after an error of `run`, if the user can override that error. */
  afterRefusal?: (error: unknown) => Confirmation | undefined;
}

export const feedback = $state<{ confirmation?: Confirmation; toast?: { text: string; tone: 'ok' | 'error' } }>({});

export function confirm(confirmation: Confirmation): void {
  feedback.confirmation = confirmation;
}

/**
 * The question to ask instead of running the change, if there is now more to destroy than was shown.
 * It has no limit, or an object that keeps growing could never be deleted.
 */
export async function secondQuestion(asked: Confirmation): Promise<Confirmation | undefined> {
  const { counted } = asked;
  if (!counted) return undefined;
  const now = await counted.current();
  if (now <= counted.shown) return undefined;
  const reason = `Nothing was deleted, because the number has grown from ${count(counted.shown)} to ${count(now)}.`;
  return unboundedQuestion(asked, reason, plural(now, counted.noun));
}

/** Runs the change. Returns the next question if the server has found more than was shown, or asks for consent. */
export async function carryOut(asked: Confirmation): Promise<Confirmation | undefined> {
  const { counted, run } = asked;
  try {
    await (counted ? withBound(counted.shown, run) : run({}));
    return undefined;
  } catch (error) {
    const next = asked.afterRefusal?.(error);
    if (next) return next;
    if (!counted || !isBoundExceeded(error)) throw error;
    const reason = `The deletion was stopped, because the number has grown beyond ${count(counted.shown)}.`;
    return unboundedQuestion(asked, reason, plural(await counted.current(), counted.noun));
  }
}

function unboundedQuestion({ title, run }: Confirmation, reason: string, contents: string): Confirmation {
  return {
    title,
    text: `${reason} If you continue, this destroys ${contents} and any that arrive before you confirm, and all else that the first question named. It cannot be undone.`,
    action: 'Delete all',
    mustType: 'delete',
    run,
  };
}

/** Destroying more than 1,000 messages requires typing the object's name, if a keyboard can. */
export function nameToType(name: string, messages: number): string | undefined {
  if (messages <= 1000) return undefined;
  return /^[ -~]{1,60}$/.test(name) && !/^ | $| {2}/.test(name) ? name : 'delete';
}

let timer: number | undefined;

/** An error stays until it is dismissed or the user leaves the page. */
export function toast(text: string, tone: 'ok' | 'error' = 'ok'): void {
  feedback.toast = { text, tone };
  clearTimeout(timer);
  if (tone === 'ok') timer = setTimeout(() => (feedback.toast = undefined), 6000);
}

/** Runs a button's action and reports the outcome. */
export async function attempt(action: () => Promise<unknown>, success?: string): Promise<void> {
  try {
    await action();
    if (success) toast(success);
  } catch (error) {
    toast(messageOf(error), 'error');
  }
}
