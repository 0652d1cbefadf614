<!-- @component One message: where it came from, its payload, properties and headers. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Details from '../../components/Details.svelte';
  import Name from '../../components/Name.svelte';
  import { count, exchangeName, time, visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import { deathsOf, fieldsOf, type Message } from './payload';
  import Payload from './Payload.svelte';

  interface Props {
    vhost: string;
    message: Message & Partial<Schema['PeekedMessage']>;
    ondownload: () => void;
  }

  let { vhost, message, ondownload }: Props = $props();

  const DEATHS_SHOWN = 5;
  const DEATH_HEADER = /^x-(death$|(first|last)-death-)/;

  const { headers, properties } = $derived(fieldsOf(message));
  const deaths = $derived(deathsOf(message));
  const entries = (fields: object): [string, unknown][] =>
    Object.entries(fields).map(([name, value]) => [name, value === '' ? '""' : (value ?? 'null')]);
  const isOfDeath = ([name]: [string, unknown]): boolean => deaths.length > 0 && DEATH_HEADER.test(name);
  const others = $derived(entries(headers).filter((header) => !isOfDeath(header)));
  const holder = $derived(message.holder);
</script>

<Details
  items={[
    ['Exchange', exchangeName(message.exchange), to.exchange(vhost, message.exchange)],
    ['Routing key', message.routing_key || '(empty)'],
    ['Original routing key', deaths[0]?.key === message.routing_key ? undefined : deaths[0]?.key],
    ['Arrived', message.arrived_at === null ? 'Unknown' : message.arrived_at && time(Date.parse(message.arrived_at))],
    ['Redelivered', message.redelivered ? 'Yes' : 'No'],
    ['Unacked on channel', holder?.channel, holder ? to.channel(holder.channel) : undefined],
    ['Consumer tag', holder?.consumer_tag],
    ['Retried at', message.retry_at && time(Date.parse(message.retry_at))],
  ]}
/>
{#if deaths.length}
  <div class="notice dead">
    {#each deaths.slice(0, DEATHS_SHOWN) as death, at (at)}
      <p>
        Dead-lettered by <Name text={death.queue} href={to.queue(vhost, death.queue)} />:
        <b>{visible(death.reason)}</b>{(death.count ?? 1) > 1 ? `, ${count(death.count)} times, first` : ''}
        {#if death.time}at {time(death.time * 1000)}{/if}
      </p>
    {/each}
  </div>
{/if}
<Payload {message} {ondownload} />
{#if Object.keys(properties).length}
  <h3>Properties</h3>
  <div class="mono"><Details items={entries(properties)} /></div>
{/if}
{#if others.length}
  <h3>Headers</h3>
  <div class="mono"><Details items={others} /></div>
{/if}
{#if deaths.length}
  <details>
    <summary>Dead-letter headers</summary>
    <div class="mono"><Details items={entries(headers).filter(isOfDeath)} /></div>
  </details>
{/if}
