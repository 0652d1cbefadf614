// The tree of topics: retained levels that are read when they are opened, and the messages of a subscription.
// Levels are plain objects, because there are thousands; `rows` and `find` follow a counter instead.

/* eslint-disable svelte/prefer-svelte-reactivity */

import { api, messageOf, type Schema } from '../../api';
import { KEPT_BYTES, type Message } from './subscription.svelte';

/** The most levels that messages add to the tree. */
export const LEVELS_MAX = 20_000;
const PAGE_SIZE = 100;
const VALUES_MAX = 10;

/** A retained message that was read has no time, and no content without read permission. */
export type Value = Pick<Message, 'qos' | 'retain' | 'payload_bytes'> &
  Partial<Pick<Message, 'received_at' | 'user_properties'>> & { content?: Message['content'] | null };

class Level {
  children = new Map<string, Level>();
  sorted: Level[] | undefined;
  /** The newest first. Only the selected topic has more than one. */
  values: Value[] = [];
  isRetained = false;
  /** The retained topics below it when it was read, and whether the server stopped counting. */
  retainedBelow = 0;
  hasMore = false;
  /** The topics below it that have a value here. */
  knownBelow = 0;
  /** The cursor of the retained levels that have not been read; null if there are none. */
  next: string | null = null;
  shown = PAGE_SIZE;

  constructor(
    readonly name: string,
    readonly topic: string,
    readonly parent?: Level,
  ) {}
}

export interface Row {
  name: string;
  topic: string;
  depth: number;
  value?: Value | undefined;
  topicsBelow: number;
  hasMore: boolean;
  isOpen: boolean;
  /** Stands for the levels below `topic` that are not shown. */
  isRest?: boolean;
  /** Opens or closes the level, or shows more. */
  activate(): void;
}

export class TopicTree {
  error = $state<string>();
  isLoading = $state(true);
  /** Whether a topic was left out because of `LEVELS_MAX`. */
  isFull = $state(false);
  selected = '';
  #version = $state(0);
  #root = new Level('', '');
  #size = 0;
  #open = new Set<string>();

  /** `prefix` is empty or ends in a slash. Without it, the tree has only the messages that are added. */
  constructor(
    private readonly vhost: string,
    private readonly prefix: string | undefined,
    revealed: string,
  ) {
    for (const topic of [prefix ?? '', revealed])
      for (const { index } of topic.matchAll(/\//g)) this.#open.add(topic.slice(0, index));
  }

  get rows(): Row[] {
    void this.#version;
    const rows: Row[] = [];
    const visit = (parent: Level, depth: number): void => {
      parent.sorted ??= [...parent.children.values()].sort((a, b) => (a.name < b.name ? -1 : 1));
      for (const level of parent.sorted.slice(0, parent.shown)) {
        const row = this.#row(level, depth);
        rows.push(row);
        if (row.isOpen) visit(level, depth + 1);
      }
      if (parent.sorted.length > parent.shown || parent.next)
        rows.push({ ...this.#row(parent, depth), isRest: true, activate: () => this.#showMore(parent) });
    };
    visit(this.#root, 0);
    return rows;
  }

  /** The last values of a topic, the newest first. */
  find(topic: string): Value[] {
    void this.#version;
    return this.#level(topic, false)?.values ?? [];
  }

  add(messages: Message[]): void {
    for (const message of messages) {
      const isDeletion = message.retain && message.payload_bytes === 0;
      const level = this.#level(message.topic, !isDeletion && this.#size < LEVELS_MAX);
      if (!level) this.isFull ||= !isDeletion;
      else if (isDeletion) this.#remove(level);
      else this.#set(level, message);
    }
    this.#version++;
  }

  /** Reads the retained messages again, and keeps the other values. */
  async reload(): Promise<void> {
    const levels = [this.#root];
    for (const level of levels) for (const child of level.children.values()) levels.push(child);
    [this.#root, this.#size, this.error] = [new Level('', ''), 0, undefined];
    for (const { topic, values } of levels) {
      const level = values[0] && !values[0].retain && this.#level(topic, true);
      if (level) for (const value of values.toReversed()) this.#set(level, value);
    }
    if (this.prefix !== undefined) {
      const top = this.prefix ? this.#level(this.prefix.slice(0, -1), true) : this.#root;
      if (top) await Promise.all([this.#read(top, ''), this.#readOwn(top)]);
      if (top && !top.children.size && !top.values.length) this.#remove(top);
    }
    this.isLoading = false;
    this.#version++;
  }

  #row(level: Level, depth: number): Row {
    const { name, topic, values, hasMore } = level;
    const [topicsBelow, isOpen] = [Math.max(level.retainedBelow, level.knownBelow), this.#open.has(topic)];
    return { name, topic, depth, value: values[0], topicsBelow, hasMore, isOpen, activate: () => this.#toggle(level) };
  }

  #toggle(level: Level): void {
    if (!this.#open.delete(level.topic)) {
      this.#open.add(level.topic);
      if (level.next === '') void this.#read(level, '');
    }
    this.#version++;
  }

  #showMore(level: Level): void {
    level.shown += PAGE_SIZE;
    if (level.next) void this.#read(level, level.next);
    this.#version++;
  }

  #level(topic: string, creates: boolean): Level | undefined {
    let level: Level | undefined = this.#root;
    for (const name of topic.split('/')) level &&= creates ? this.#child(level, name) : level.children.get(name);
    return level;
  }

  #child(parent: Level, name: string): Level {
    let child = parent.children.get(name);
    if (!child) {
      child = new Level(name, parent.parent ? `${parent.topic}/${name}` : name, parent);
      parent.children.set(name, child);
      parent.sorted = undefined;
      this.#size++;
    }
    return child;
  }

  #set(level: Level, value: Value): void {
    if (!level.values.length) for (let above = level.parent; above; above = above.parent) above.knownBelow++;
    level.values = level.topic === this.selected ? [value, ...level.values.slice(0, VALUES_MAX - 1)] : [value];
  }

  #remove(level: Level): void {
    for (let above = level.parent; above; above = above.parent) {
      if (level.values.length) above.knownBelow--;
      if (level.isRetained && above.retainedBelow) above.retainedBelow--;
    }
    [level.values, level.isRetained] = [[], false];
    for (let at = level; at.parent && !at.values.length && !at.children.size && !at.retainedBelow; at = at.parent) {
      at.parent.children.delete(at.name);
      at.parent.sorted = undefined;
      this.#size--;
    }
  }

  /** A value from the subscription is at least as recent as one that was read. */
  #setRetained(level: Level, message: Schema['RetainedMessage'] | null | undefined): void {
    level.isRetained = !!message;
    if (message && !level.values.length) this.#set(level, { ...message, retain: true });
  }

  /** Reads a page of the retained levels below a level, and those below them that are open. */
  async #read(parent: Level, after: string): Promise<void> {
    parent.next = null;
    try {
      const query = { vhost: this.vhost, prefix: parent.parent ? `${parent.topic}/` : '', after, truncate: KEPT_BYTES };
      const { items, next } = await api.get('/api/mqtt/retained/{vhost}/tree', query);
      [parent.next, this.error] = [next ?? null, undefined];
      for (const { name, retained, topics_below, more } of items) {
        const level = this.#child(parent, name);
        [level.retainedBelow, level.hasMore, level.next] = [topics_below, more, topics_below ? '' : null];
        this.#setRetained(level, retained);
        if (topics_below && this.#open.has(level.topic)) void this.#read(level, '');
      }
    } catch (error) {
      [parent.next, this.error] = [after, messageOf(error)];
    }
    this.#version++;
  }

  /** The filter `a/#` also matches the topic `a`. */
  async #readOwn(level: Level): Promise<void> {
    if (!level.topic) return;
    const query = { vhost: this.vhost, filter: level.topic, page_size: 1, truncate: KEPT_BYTES };
    // `#read` reports the same error.
    const page = await api.get('/api/mqtt/retained/{vhost}', query).catch(() => undefined);
    this.#setRetained(level, page?.items[0]);
  }
}
