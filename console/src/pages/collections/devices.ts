// The filter, order and selection of the list of devices, which are in the address.

import { route } from '../../lib/route.svelte';
import { byName, LINES_MAX, type Device, type Span } from './series';

/** The latest readings of one field, for the topics that match a filter. */
export interface Latest {
  field: string;
  topic: string;
  devices: Device[];
  /** The times of all readings of the collection. */
  stored: Span;
  atMs: number;
}

export const SILENCES = [
  { id: '', title: 'All', ageMs: -Infinity },
  { id: '10m', title: 'Silent 10 min', ageMs: 600_000 },
  { id: '1h', title: 'Silent 1 h', ageMs: 3_600_000 },
  { id: '1d', title: 'Silent 1 day', ageMs: 86_400_000 },
] as const;

export function silence(): (typeof SILENCES)[number] {
  return SILENCES.find(({ id }) => id === route.get('silent')) ?? SILENCES[0];
}

export function order(): string {
  return /^-?(topic|value|age)$/.test(route.get('sort')) ? route.get('sort') : 'topic';
}

/** When a device's last reading arrived. A leader that runs release 0.3.0 reports only the device's time. */
export function arrivalOf({ received_at, time }: Device): number {
  return received_at ?? time;
}

export function listed(devices: Device[], atMs: number): Device[] {
  const [text, { ageMs }] = [route.get('find').toLowerCase(), silence()];
  const [key, sign] = [order().replace('-', ''), order().startsWith('-') ? -1 : 1];
  const difference = (a: Device, b: Device): number =>
    key === 'topic' ? byName(a.topic, b.topic) : key === 'value' ? a.value - b.value : arrivalOf(b) - arrivalOf(a);
  return devices
    .filter((device) => atMs - arrivalOf(device) >= ageMs && device.topic.toLowerCase().includes(text))
    .sort((a, b) => sign * difference(a, b));
}

/** The topics that the user has selected among these devices. */
export function chosenOf(devices: Device[]): string[] {
  try {
    const topics = [...new Set<string>(JSON.parse(route.get('devices') || '[]'))].slice(0, LINES_MAX);
    return topics.filter((topic) => devices.some((device) => device.topic === topic));
  } catch {
    return [];
  }
}

export function choose(topics: string[]): void {
  route.set({ devices: topics.length ? JSON.stringify(topics) : undefined, by: undefined });
}
