// Names, links and positions of the map's nodes.

import type { Schema } from '../../api';
import { exchangeName, plural } from '../../lib/format';
import { href, to } from '../../lib/route.svelte';
import { KINDS, titleOf } from '../links/link';

export type Node = Schema['TopologyNode'];
export type Edge = Schema['TopologyEdge'];

export function nodeName({ kind, name, link }: Node): string {
  if (link) return titleOf(link);
  return kind === 'exchange' ? exchangeName(name) : name;
}

export function nodeType({ kind, type, stream, link, queues }: Node): string {
  if (link) return KINDS[link.kind];
  if (type) return `${type} exchange`;
  const noun = stream ? 'stream' : 'queue';
  return kind === 'group' ? plural(queues, noun) : kind === 'queue' ? noun : kind;
}

/** The ends of a link that are not on the map, such as "to amqp://west". */
export function farEnds(vhost: string, { link }: Node): string {
  const ends = Object.entries(link ? { from: link.source, to: link.destination } : {});
  const far = ends.filter(([, end]) => end.vhost !== vhost && end.uri);
  return far.map(([side, end]) => `${side} ${end.vhost ? `virtual host ${end.vhost}` : end.uri}`).join(', ');
}

/** A group has no page of its own; it opens on the map. */
export function nodeHref(vhost: string, { kind, name, id, link }: Node): string {
  if (link) return to.link(link.vhost, link.id);
  return kind === 'group' ? href(['map'], { vhost, focus: id }) : to[kind](vhost, name);
}

export function edgeLabel({ kind, keys, count }: Edge): string {
  if (kind === 'alternate') return 'alternate';
  if (kind === 'dead_letter') return 'dead letters';
  if (keys.length > 1) return plural(count, kind === 'binding' ? 'binding' : kind === 'rule' ? 'rule' : 'topic');
  return keys[0] ?? '';
}

export interface Place {
  column: number;
  row: number;
  /** The edge that put the node here. */
  edge?: Edge;
}

/**
 * Lays nodes out from left to right. A node's column is its longest path from a source, ignoring the edges that close a
 * cycle. Those paths form trees, in which each leaf has its own row. Nodes without edges fill the last rows. Rates have no
 * effect, so nodes do not move while traffic changes.
 */
export function layout(nodes: Node[], edges: Edge[], columnsMin: number): Map<string, Place> {
  const leaving = (id: string): Edge[] => edges.filter((edge) => edge.source === id);
  const entering = (id: string): Edge[] => edges.filter((edge) => edge.destination === id);
  const connected = nodes.filter(({ id }) => leaving(id).length || entering(id).length);
  const rank = ({ id, kind }: Node): number => {
    const inputs = entering(id);
    const isFallback = inputs.some((edge) => edge.kind !== 'binding');
    return !inputs.length ? 0 : kind !== 'exchange' ? 3 : isFallback ? 2 : 1;
  };

  const order: string[] = [];
  const seen = new Set<string>();
  function visit(id: string): void {
    if (seen.has(id)) return;
    seen.add(id);
    for (const edge of leaving(id)) visit(edge.destination);
    order.unshift(id);
  }
  const starts = connected.map((node) => ({ id: node.id, rank: rank(node), outputs: leaving(node.id).length }));
  for (const { id } of starts.sort((a, b) => a.rank - b.rank || b.outputs - a.outputs)) visit(id);

  const places = new Map<string, Place>();
  for (const id of order) {
    const place: Place = { column: 0, row: 0 };
    for (const edge of entering(id)) {
      const column = (places.get(edge.source)?.column ?? -1) + 1;
      if (column > place.column) Object.assign(place, { column, edge });
    }
    places.set(id, place);
  }

  let rows = 0;
  function assignRow(id: string): number {
    const children = connected.filter((node) => places.get(node.id)?.edge?.source === id);
    const [first, ...others] = children.map((child) => assignRow(child.id));
    const row = first === undefined ? rows++ : Math.min(Math.floor((first + (others.at(-1) ?? first)) / 2), first + 3);
    Object.assign(places.get(id) ?? {}, { row });
    return row;
  }
  for (const { id } of connected) if (!places.get(id)?.edge) assignRow(id);

  const columns = Math.max(columnsMin, ...[...places.values()].map(({ column }) => column + 1));
  nodes
    .filter(({ id }) => !places.has(id))
    .forEach(({ id }, at) => places.set(id, { column: at % columns, row: rows + Math.floor(at / columns) }));
  return places;
}
