// The console's pages, by address. All but the overview are loaded together when first needed.

import type { Component } from 'svelte';
import type { Tag } from '../api/session.svelte';

type Pages = typeof import('../pages');

export interface Section {
  /** The first part of the address, and the name of its icon in `icons.ts`. */
  path: string;
  title: string;
  /** Its heading in the navigation, or empty for none. `More` starts folded. */
  group: string;
  /** The tag that a user needs. */
  tag?: Tag;
  list: keyof Pages;
  /** The page of one object, and the names of the address's further parts, which become its properties. */
  one?: [keyof Pages, ...string[]];
}

// prettier-ignore
export const SECTIONS: Section[] = [
  { group: '', path: 'alerts', title: 'Alerts', list: 'Alerts' },
  { group: 'Routing', path: 'queues', title: 'Queues', list: 'Queues', one: ['Queue', 'vhost', 'name'] },
  { group: 'Routing', path: 'streams', title: 'Streams', list: 'Streams' },
  { group: 'Routing', path: 'exchanges', title: 'Exchanges', list: 'Exchanges', one: ['Exchange', 'vhost', 'name'] },
  { group: 'Routing', path: 'collections', title: 'Collections', list: 'Collections', one: ['Collection', 'vhost', 'name'] },
  { group: 'Routing', path: 'map', title: 'Map', list: 'TopologyMap' },
  { group: 'Routing', path: 'explain', title: 'Explain a route', list: 'Explain' },
  { group: 'Routing', path: 'traces', title: 'Traces', tag: 'monitoring', list: 'Traces', one: ['Story', 'vhost', 'id'] },
  { group: 'Undelivered', path: 'unroutable', title: 'Unroutable', list: 'Unroutable', one: ['UnroutableKeys', 'vhost', 'name'] },
  { group: 'Undelivered', path: 'dead-letters', title: 'Dead letters', list: 'DeadLetters', one: ['DeadLetterQueue', 'vhost', 'name'] },
  { group: 'Undelivered', path: 'delayed', title: 'Delayed', list: 'Delayed' },
  { group: 'Clients', path: 'connections', title: 'Connections', list: 'Connections', one: ['Connection', 'name'] },
  { group: 'Clients', path: 'consumers', title: 'Consumers', list: 'Consumers' },
  { group: 'Clients', path: 'mqtt-sessions', title: 'MQTT sessions', list: 'MqttSessions', one: ['MqttSession', 'vhost', 'clientId'] },
  { group: 'Clients', path: 'mqtt-topics', title: 'MQTT topics', list: 'Topics' },
  { group: 'Clients', path: 'retained', title: 'Retained topics', tag: 'monitoring', list: 'Retained' },
  { group: 'Admin', path: 'cluster', title: 'Cluster', tag: 'monitoring', list: 'Cluster' },
  { group: 'Admin', path: 'policies', title: 'Policies', list: 'Policies' },
  { group: 'Admin', path: 'links', title: 'Links', list: 'Links', one: ['Link', 'vhost', 'id'] },
  { group: 'Admin', path: 'users', title: 'Users', tag: 'administrator', list: 'Users', one: ['User', 'name'] },
  { group: 'Admin', path: 'definitions', title: 'Definitions', tag: 'administrator', list: 'Definitions' },
  { group: 'Admin', path: 'audit', title: 'Audit trail', tag: 'administrator', list: 'Audit' },
  { group: 'More', path: 'channels', title: 'Channels', list: 'Channels', one: ['Channel', 'name'] },
  { group: 'More', path: 'vhosts', title: 'Virtual hosts', tag: 'administrator', list: 'VirtualHosts', one: ['VirtualHost', 'name'] },
  { group: 'More', path: 'limits', title: 'Limits', list: 'Limits' },
  { group: 'More', path: 'node', title: 'Node', tag: 'monitoring', list: 'Node', one: ['Node', 'name'] },
];

export interface View {
  component: Component<Record<string, string>>;
  properties: Record<string, string>;
}

/** The page for the parts of an address that follow a section's path. */
export async function viewOf({ list, one }: Section, parts: string[]): Promise<View> {
  const pages = await import('../pages');
  const [page, ...names] = one && parts.length === one.length - 1 ? one : [list];
  const properties = Object.fromEntries(names.map((name, at) => [name, parts[at] ?? '']));
  return { component: pages[page] as View['component'], properties };
}
