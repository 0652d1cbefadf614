// A subscription that is polled for as long as its page is visible.

import { address, ApiError, messageOf, session, type Schema } from '../../api';
import { jsonOf } from '../../api/http';
import { stream } from '../../api/stream.svelte';

export type Message = Schema['MqttMessage'];

/** The part of each payload that the page keeps. */
export const KEPT_BYTES = 2048;

const POLL_MS = 500;
const RETRY_MS = 3000;

interface Listener {
  /** Called after the first attempt to subscribe, and after each later one that succeeds. */
  onstart(): void;
  onmessages(messages: Message[]): void;
}

export class Subscription {
  isActive = $state(false);
  error = $state<string>();
  received = $state(0);
  dropped = $state(0);
  /** The last period without a subscription. */
  gap = $state.raw<{ from: number; until: number }>();
  #id: string | undefined;
  #timer: number | undefined;
  #isClosed = false;
  #hasTried = false;
  #polledAt: number | undefined;
  #droppedBefore = 0;

  constructor(
    private readonly vhost: string,
    private readonly request: Schema['NewMqttSubscription'],
    private readonly listener: Listener,
  ) {
    this.#timer = setTimeout(() => void this.#step());
  }

  close(): void {
    this.#isClosed = true;
    clearTimeout(this.#timer);
    this.release();
  }

  /** Ends the server's subscription. Unless this one is closed, the next step creates another. */
  release(): void {
    const [vhost, id] = [this.vhost, this.#id];
    [this.#id, this.isActive] = [undefined, false];
    if (id === undefined || !session.token) return;
    // If this fails, the subscription expires.
    session
      .send(address('/api/mqtt/subscriptions/{vhost}/{id}', { vhost, id }), { method: 'DELETE', keepalive: true })
      .catch(() => undefined);
  }

  async #step(): Promise<void> {
    let pause = POLL_MS;
    // The server ends a subscription that is not polled, so a hidden or paused page costs nothing.
    if (!this.#hasTried || !(document.hidden || stream.isPaused || session.isExpired)) {
      try {
        await (this.#id === undefined ? this.#subscribe() : this.#poll(this.#id));
        this.error = undefined;
      } catch (error) {
        const hasEnded = this.#id !== undefined && error instanceof ApiError && error.status === 404;
        if (hasEnded) this.#id = undefined;
        this.release();
        [this.error, pause] = hasEnded ? [undefined, 0] : [messageOf(error), RETRY_MS];
        if (!this.#hasTried) this.listener.onstart();
      }
      this.#hasTried = true;
    }
    if (this.#isClosed) this.release();
    else this.#timer = setTimeout(() => void this.#step(), pause);
  }

  async #subscribe(): Promise<void> {
    const body = JSON.stringify({ ...this.request, truncate: KEPT_BYTES });
    const { id } = await this.#post<Schema['MqttSubscriptionId']>('/api/mqtt/subscriptions/{vhost}', {}, body);
    if (this.#polledAt) this.gap = { from: this.#polledAt, until: Date.now() };
    [this.#id, this.isActive, this.#droppedBefore, this.#polledAt] = [id, true, this.dropped, Date.now()];
    this.listener.onstart();
  }

  async #poll(id: string): Promise<void> {
    const path = '/api/mqtt/subscriptions/{vhost}/{id}/get';
    const { messages, dropped } = await this.#post<Schema['MqttMessages']>(path, { id });
    [this.#polledAt, this.dropped] = [Date.now(), this.#droppedBefore + dropped];
    this.received += messages.length;
    if (messages.length) this.listener.onmessages(messages);
  }

  /** Unlike `api.post`, this does not count as a change, which would refresh everything live. */
  async #post<T>(path: string, parameters: object, body?: string): Promise<T> {
    const target = address(path, { vhost: this.vhost, ...parameters });
    return jsonOf<T>(await session.send(target, { method: 'POST', body }));
  }
}
