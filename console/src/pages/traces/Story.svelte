<script lang="ts">
  import { live } from '../../api';
  import Details from '../../components/Details.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import { bytes, duration, exchangeName, time, visible } from '../../lib/format';
  import { href, to } from '../../lib/route.svelte';
  import { labelOf, titleOf, toneOf, type Step } from './traces';

  let { vhost, id }: { vhost: string; id: string } = $props();

  const records = live('/api/message-traces/{vhost}', () => ({ vhost, id }));
  const message = $derived(records.data?.vhosts[0]?.messages[0]);
  const start = $derived(Date.parse(message?.steps[0]?.at ?? ''));

  function since(step: Step): string {
    const ms = Date.parse(step.at) - start;
    return `+${ms < 1000 ? `${ms} ms` : ms < 60_000 ? `${(ms / 1000).toFixed(3)} s` : duration(ms)}`;
  }

  function addressOf({ object_type: type, object }: Step): string | undefined {
    if (!object) return undefined;
    if (type === 'session') return to.mqttSession(vhost, object);
    if (type === 'exchange') return to.exchange(vhost, object);
    return type === 'collection' ? to.collection(vhost, object) : to.queue(vhost, object);
  }
</script>

<Page title={message ? titleOf(message) : `Message ${id}`} parent={{ title: 'Traces', href: href(['traces']) }}>
  {#snippet badges()}{#if message?.waiting}<span class="badge muted">waiting</span>{/if}{/snippet}
  <Loaded of={records} what="virtual host">
    {#snippet children({ vhosts })}
      {#if !message}
        <p class="notice warn">
          This story is not in the record, or you may not read its message.
          {vhosts[0]?.warnings.join(' ')}
        </p>
      {:else}
        {#if message.incomplete.length}
          <p class="notice warn"><b>This story is incomplete.</b> {message.incomplete.join(' ')}</p>
        {/if}
        <section class="card">
          <h2>Timeline</h2>
          <ol aria-label="Timeline">
            {#each message.steps as step, at (at)}
              {const address = $derived(step.kind === 'enqueued' || step.kind === 'delayed' ? addressOf(step) : '')}
              <li>
                <time class="muted mono" datetime={step.at} title={step.at}>{at ? since(step) : time(start)}</time>
                <span><span class={['badge', toneOf(step)]}>{labelOf(step)}</span></span>
                <p>
                  <bdi>{visible(step.text)}</bdi>
                  {#if address}<a href={address}>Open {step.object_type?.replace('_', ' ')}</a>{/if}
                </p>
              </li>
            {/each}
          </ol>
        </section>
        <div class="columns">
          <section class="card">
            <h2>Message</h2>
            <Details
              items={[
                ['Virtual host', vhost],
                ['Exchange', exchangeName(message.exchange), to.exchange(vhost, message.exchange)],
                ['Routing key', message.routing_key],
                ['Topic', message.topic],
                ['Message ID', message.message_id],
                ['Correlation ID', message.correlation_id],
                ['Trace ID', message.trace_id],
                ['Body size', bytes(message.body_bytes)],
              ]}
            />
          </section>
          {#if Object.keys(message.headers).length}
            <section class="card">
              <h2>Headers</h2>
              <Details items={Object.entries(message.headers)} />
            </section>
          {/if}
        </div>
      {/if}
    {/snippet}
  </Loaded>
</Page>

<style>
  ol {
    display: grid;
    grid-template-columns: max-content max-content minmax(0, 1fr);
    margin: 0;
    padding: 0;
  }

  li {
    display: grid;
    grid-column: 1 / -1;
    grid-template-columns: subgrid;
    align-items: baseline;
    gap: 2px 16px;
    padding-block: 8px;
  }

  li + li {
    border-top: 1px solid var(--line);
  }

  p {
    overflow-wrap: anywhere;
  }

  p a {
    text-decoration: underline;
    white-space: nowrap;
  }

  @media (width < 640px) {
    p {
      grid-column: 1 / -1;
    }
  }
</style>
