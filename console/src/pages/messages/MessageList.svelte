<!-- @component The messages that the browser has found, each a link that selects it. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import { bytes, visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import { deathsOf, preview } from './payload';

  interface Props {
    messages: Schema['PeekedMessage'][];
    current: string | undefined;
    /** The dead letters that are ticked. Without it there are no check boxes. */
    ticked: Set<string> | undefined;
  }

  let { messages, current, ticked }: Props = $props();
</script>

<ol aria-label="Messages">
  {#each messages as message (message.id)}
    {const { id } = $derived(message)}
    {const death = $derived(deathsOf(message)[0])}
    <li class={{ current: id === current }}>
      {#if ticked && death}
        <label>
          <input
            type="checkbox"
            aria-label="Select message {id}"
            checked={ticked.has(id)}
            onchange={() => ticked.delete(id) || ticked.add(id)}
          />
        </label>
      {/if}
      <a href={route.with({ message: id })} aria-current={id === current || undefined}>
        <span class="top">
          <span class="key"><Name text={message.routing_key || '(no routing key)'} /></span>
          {#if death}<span class="badge dead">{visible(death.reason.slice(0, 20))}</span>{/if}
          {#if message.redelivered}<span class="badge warn">redelivered</span>{/if}
          <span class="muted small end">{bytes(message.payload_bytes)}</span>
        </span>
        <bdi class="mono muted preview" dir="ltr">{preview(message) || '(empty payload)'}</bdi>
      </a>
    </li>
  {/each}
</ol>

<style>
  ol {
    max-height: max(360px, 100dvh - 390px);
    padding: 0;
    overflow-y: auto;
    border: 1px solid var(--line);
    border-radius: 8px;
    background: var(--surface);
  }

  li {
    display: flex;
  }

  li + li {
    border-top: 1px solid var(--line);
  }

  li:hover {
    background: var(--page);
  }

  label {
    display: flex;
    align-items: center;
    padding: 0 2px 0 12px;
  }

  a {
    flex: 1;
    min-width: 0;
    padding: 6px 12px;
    color: inherit;
    text-decoration: none;
    outline-offset: -2px;
  }

  .top {
    display: flex;
    align-items: center;
    gap: 6px;
    white-space: nowrap;
  }

  .key,
  .preview {
    display: block;
    overflow: hidden;
    text-overflow: ellipsis;
    white-space: nowrap;
  }

  .preview {
    font-size: 12px;
  }

  @media (min-width: 1001px) {
    li.current {
      background: var(--sunken);
      box-shadow: inset 3px 0 var(--in);
    }
  }

  @media (max-width: 1000px) {
    ol {
      max-height: none;
    }
  }
</style>
