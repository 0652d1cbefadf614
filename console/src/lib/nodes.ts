// The part of a cluster's nodes and listeners that belongs to the node that serves the console.

import type { Schema } from '../api';

type Overview = Schema['Overview'] | undefined;

export function ownNode(nodes: Schema['AnyNode'][] | undefined, overview: Overview): Schema['Node'] | undefined {
  const node = nodes?.find(({ name }) => name === overview?.node);
  return node && 'uptime' in node ? node : undefined;
}

export function ownListeners(overview: Overview): Schema['Listener'][] {
  return overview?.listeners?.filter(({ node }) => node === overview.node) ?? [];
}
