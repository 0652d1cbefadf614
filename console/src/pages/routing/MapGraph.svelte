<!-- @component Draws the topology. Nodes are HTML, so that their links work by keyboard; edges are SVG beneath them. -->
<script lang="ts">
  import { count, plural, rate, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { TONES as STATES } from '../links/link';
  import { edgeLabel, farEnds, layout, nodeHref, nodeName, nodeType, type Edge, type Node } from './topology';

  let { vhost, nodes, edges }: { vhost: string; nodes: Node[]; edges: Edge[] } = $props();

  const [HEIGHT, ROW, MARGIN, COLUMNS_MIN] = [64, 76, 16, 3];
  const TONES = {
    binding: 'muted',
    default: 'muted',
    alternate: 'lost',
    dead_letter: 'dead',
    rule: 'muted',
    link: 'muted',
  };

  let available = $state(0);
  let active = $state<string>();

  const places = $derived(layout(nodes, edges, COLUMNS_MIN));
  const columns = $derived(Math.max(COLUMNS_MIN, ...[...places.values()].map(({ column }) => column + 1)));
  const unit = $derived(Math.max(160, Math.min(260, (available - 2 * MARGIN) / (1.7 * columns - 0.7))));
  const [width, gap] = $derived([Math.floor(unit), Math.floor(0.7 * unit)]);
  const boxes = $derived(
    new Map(
      [...places].map(([id, { column, row }]) => [id, { x: MARGIN + column * (width + gap), y: MARGIN + row * ROW }]),
    ),
  );
  const size = $derived({
    width: Math.max(...[...boxes.values()].map(({ x }) => x)) + width + MARGIN,
    height: Math.max(...[...boxes.values()].map(({ y }) => y)) + HEIGHT + MARGIN,
  });
  const boxOf = (id: string) => boxes.get(id) ?? { x: 0, y: 0 };
  const ordered = $derived(nodes.toSorted((a, b) => boxOf(a.id).x - boxOf(b.id).x || boxOf(a.id).y - boxOf(b.id).y));

  function path({ source, destination }: Edge): string {
    const [from, to] = [boxOf(source), boxOf(destination)];
    const [x, y, endY] = [from.x + width, from.y + HEIGHT / 2, to.y + HEIGHT / 2];
    if (to.x > from.x) {
      const bend = to.x - gap;
      return `M${x} ${y}H${bend}C${bend + gap * 0.2} ${y} ${bend + gap * 0.05} ${endY} ${bend + gap * 0.3} ${endY}H${to.x - 1}`;
    }
    // An edge that closes a cycle runs back between two rows.
    const lane = from.y + (HEIGHT + ROW) / 2;
    return `M${x} ${y + 12}h8V${lane}H${to.x - 12}V${endY + 12}h11`;
  }

  function shortened(text: string): string {
    const most = Math.floor((gap * 0.8) / 6.7);
    return text.length > most ? `${text.slice(0, most - 1)}…` : text;
  }
</script>

<!-- svelte-ignore a11y_no_noninteractive_tabindex -->
<div class="frame" role="region" aria-label="Topology map" tabindex="0" bind:clientWidth={available}>
  <div class="canvas" style:width="{size.width}px" style:height="{size.height}px">
    <svg {...size} aria-hidden="true">
      {#each new Set(Object.values(TONES)) as tone (tone)}
        <marker
          id="arrow-{tone}"
          class={tone}
          viewBox="0 0 8 8"
          refX="7"
          refY="4"
          markerWidth="8"
          markerHeight="8"
          markerUnits="userSpaceOnUse"
        >
          <path d="M0 0L8 4L0 8z" />
        </marker>
      {/each}
      {#each edges as edge (`${edge.kind} ${edge.source} ${edge.destination}`)}
        {const end = $derived(boxOf(edge.destination))}
        <g class={[TONES[edge.kind], { dim: active && active !== edge.source && active !== edge.destination }]}>
          <title>{visible(edge.keys.join(', ') || edgeLabel(edge))}</title>
          <path
            class="edge {edge.kind}"
            d={path(edge)}
            marker-end="url(#arrow-{TONES[edge.kind]})"
            stroke-width={Math.min(4, 1 + Math.log10(1 + (edge.rate ?? 0)) * 0.7)}
          />
          {#if places.get(edge.destination)?.edge === edge}
            <text x={end.x - 6} y={end.y + HEIGHT / 2 - 7}>{shortened(visible(edgeLabel(edge)))}</text>
            {#if edge.rate}<text x={end.x - 6} y={end.y + HEIGHT / 2 + 16}>{rate(edge.rate)}</text>{/if}
          {/if}
        </g>
      {/each}
    </svg>
    {#each ordered as node (node.id)}
      {const name = $derived(visible(nodeName(node)))}
      <div
        role="group"
        aria-label="{node.kind} {name}"
        class={[
          'node',
          node.kind,
          {
            stream: node.stream,
            losing: node.rate_unroutable || node.link?.state === 'failed',
            focused: node.id === route.get('focus'),
          },
        ]}
        style:left="{boxOf(node.id).x}px"
        style:top="{boxOf(node.id).y}px"
        style:width="{width}px"
        style:height="{HEIGHT}px"
        onpointerenter={() => (active = node.id)}
        onpointerleave={() => (active = undefined)}
        onfocusin={() => (active = node.id)}
        onfocusout={() => (active = undefined)}
      >
        <div class="title">
          <a class="mono" href={nodeHref(vhost, node)} title={name}><bdi>{name}</bdi></a>
          {#if node.kind === 'group'}<span class="badge muted">×{count(node.queues)}</span>{/if}
          <a class="focus" href={route.with({ focus: node.id })} aria-label="Focus on {name}" title="Focus">◎</a>
        </div>
        {#if node.link}
          <p class="small muted"><b class={STATES[node.link.state]}>{node.link.state}</b> · {nodeType(node)}</p>
        {:else if node.kind === 'collection'}
          <p class="small muted">collection{node.messages ? ` · backlog ${count(node.messages)}` : ''}</p>
        {:else if node.stream}
          <p class="small muted">stream · {plural(node.consumers, 'consumer')}</p>
        {:else if node.kind !== 'exchange'}
          <p class={['small', node.messages && !node.consumers ? 'warn' : 'muted']}>
            {count(node.messages)} msg · {plural(node.consumers, 'consumer')}
          </p>
        {:else if node.rate_unroutable}<p class="small lost"><b>{rate(node.rate_unroutable)} unroutable</b></p>
        {:else}<p class="small muted">{node.type}</p>{/if}
        {#if node.link}
          {const text = $derived(
            visible([node.rate_in && rate(node.rate_in), farEnds(vhost, node)].filter(Boolean).join(' ')),
          )}
          <p class="small muted" title={text}>{text}</p>
        {:else if node.rate_in || node.rate_out}<p class="small muted">
            {rate(node.rate_in)} in · {rate(node.rate_out)} out
          </p>{/if}
      </div>
    {/each}
  </div>
</div>
<p class="small muted">
  Rounded boxes are exchanges, with the rates of clients' publishes. Dashed boxes are links, and a thick left side marks
  streams and collections. An edge has a rate only if it is a queue's sole source. ◎ focuses on a box.
</p>

<style>
  .frame {
    overflow-x: auto;
    border: 1px solid var(--line);
    border-radius: 8px;
    background: var(--surface);
  }

  .canvas {
    position: relative;
  }

  marker,
  text {
    fill: currentColor;
  }

  text {
    font: 11px var(--mono);
    text-anchor: end;
    paint-order: stroke;
    stroke: var(--surface);
    stroke-width: 4px;
  }

  .edge {
    fill: none;
    stroke: currentColor;
    stroke-linejoin: round;
  }

  .edge:is(.binding, .default, .rule, .link) {
    stroke: var(--border);
  }

  .dead_letter {
    stroke-dasharray: 2 3;
  }

  .alternate {
    stroke-dasharray: 8 3 2 3;
  }

  .dim {
    opacity: 0.2;
  }

  .node {
    position: absolute;
    padding: 3px 4px 0 10px;
    border: 1px solid var(--border);
    border-radius: 3px;
    background: var(--surface);
  }

  .exchange {
    border-color: var(--in);
    border-radius: 14px;
    background: color-mix(in srgb, var(--in) 6%, var(--surface));
  }

  .group {
    box-shadow:
      3px 3px 0 -1px var(--surface),
      3px 3px var(--border);
  }

  .node.link {
    border-style: dashed;
  }

  .stream,
  .collection {
    padding-left: 6px;
    border-left-width: 5px;
  }

  .losing {
    border-color: var(--lost);
  }

  .focused {
    outline: 2px solid var(--in);
    outline-offset: 1px;
  }

  .title {
    display: flex;
    align-items: center;
    gap: 4px;
    line-height: 24px;
  }

  .mono,
  .node p {
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }

  .focus {
    flex: 0 0 24px;
    margin-left: auto;
    color: var(--muted);
    text-align: center;
  }

  /* It takes room from the name only while the node is in use. */
  @media (hover: hover) {
    .node:not(:hover, :focus-within) .focus {
      display: none;
    }
  }
</style>
