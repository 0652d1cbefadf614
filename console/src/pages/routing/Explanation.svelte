<!-- @component Asks how a message would be routed, and shows the verdict, then the path. -->
<script lang="ts">
  import { api, messageOf, rights, type Schema } from '../../api';
  import { stream } from '../../api/stream.svelte';
  import Name from '../../components/Name.svelte';
  import { exchangeName, plural, visible } from '../../lib/format';
  import { route, to } from '../../lib/route.svelte';
  import { KINDS, titleOf } from '../links/link';
  import LinkState from '../links/LinkState.svelte';
  import BindKey from './BindKey.svelte';
  import RouteStep from './RouteStep.svelte';

  type Binding = Schema['ExplainedBinding'];

  let { question }: { question: Schema['Question'] } = $props();

  const QUEUES_SHOWN = 12;
  const { vhost, exchange, key } = $derived(question);
  const may = rights(() => ({ vhost }));
  // Compared as text, so that an equal question is not asked again.
  const asked = $derived(JSON.stringify(question));
  let answer = $state.raw<Schema['Explained']>();
  const reachesQueue = $derived(answer?.explanation?.verdict === 'routed' && answer.explanation.queues.length > 0);
  let error = $state('');
  let binding = $state.raw<Binding>();

  $effect(() => {
    void stream.changes;
    let isCurrent = true;
    api.post('/api/explain', {}, JSON.parse(asked)).then(
      (result) => isCurrent && ([answer, error] = [result, '']),
      (failure) => isCurrent && ([answer, error] = [undefined, messageOf(failure)]),
    );
    return () => (isCurrent = false);
  });
</script>

{#snippet fix(near: Binding)}
  {#if may.read && may.write && near.source && near.words.length && !reachesQueue}
    <button class="small" onclick={() => (binding = near)}>Bind this key</button>
  {/if}
{/snippet}

{#snippet target(end: Schema['LinkEnd'], topic: string | null | undefined)}
  {#if topic}topic <Name text={topic} />
  {:else if end.queue}queue <Name text={end.queue} />
  {:else if typeof end.exchange === 'string'}exchange <Name text={exchangeName(end.exchange)} />
  {:else if /^https?:/i.test(end.uri)}the HTTP server
  {:else}its own exchange{/if}
  {end.vhost ? 'in virtual host' : 'at'}
  <Name text={end.vhost ?? end.uri} />
{/snippet}

{#if error}
  <p class="notice warn" role="alert">{visible(error)}</p>
{:else if answer?.explanation}
  {const { verdict, queues, collections, hidden_collections, links, path, similar_exchanges, truncated } = $derived(
    answer.explanation,
  )}
  <div
    class="notice {{ routed: 'ok', captured: 'warn', unroutable: 'lost', refused: 'lost' }[verdict]}"
    role="status"
    aria-label="Verdict"
  >
    {#if verdict === 'routed' && !queues.length}
      <h2>Reaches no queue, and is {collections.length + hidden_collections ? 'stored' : 'forwarded'}</h2>
    {:else if verdict === 'routed'}
      <h2>{queues.some((queue) => queue.by_chance) ? 'May reach' : 'Reaches'} {plural(queues.length, 'queue')}</h2>
      <div class="row queues">
        {#each queues.slice(0, QUEUES_SHOWN) as { name }, at (at)}<Name
            text={name}
            href={to.queue(vhost, name)}
          />{/each}
        {#if queues.length > QUEUES_SHOWN}<span>and {plural(queues.length - QUEUES_SHOWN, 'other')}</span>{/if}
      </div>
    {:else if verdict === 'captured'}
      <h2>Unroutable, and captured</h2>
      <p>
        The message reaches only a capture queue. Bind every queue that needs it, then <a
          href={to.unroutable(vhost, exchange)}
        >
          replay the captured messages
        </a>.
      </p>
    {:else if verdict === 'unroutable'}
      <h2>Reaches no queue</h2>
      <p>
        The message is dropped, and its publisher still gets a confirm; a mandatory message is returned. MQTT
        subscribers other than bridges are not counted.
        <a href={to.unroutable(vhost, exchange)}>See unroutable messages</a>
      </p>
    {:else}
      <h2>The publish is refused</h2>
      <p>The broker closes the channel, because {visible(answer.failure ?? '')}</p>
      <div class="row queues">
        {#each similar_exchanges as name (name)}<Name text={name} href={route.with({ exchange: name })} />{/each}
      </div>
    {/if}
    {#each queues.filter((queue) => queue.stream).slice(0, QUEUES_SHOWN) as { name }, at (at)}
      <p>The message is appended to stream <Name text={name} href={to.queue(vhost, name)} />.</p>
    {/each}
    {#each collections as name (name)}
      <p>The message is stored in collection <Name text={name} href={to.collection(vhost, name)} />.</p>
    {/each}
    {#if hidden_collections}
      <p>The message is stored in {plural(hidden_collections, 'collection')} that you may not read.</p>
    {/if}
    {#each links as { link, topic }, at (at)}
      <p>
        The {KINDS[link.kind]}
        <Name text={titleOf(link)} href={to.link(link.vhost, link.id)} /> forwards it
        {#if link.source.queue}from <Name text={link.source.queue} />{/if}
        to {@render target(link.destination, topic)}. <LinkState state={link.state} />
      </p>
    {/each}
  </div>
  {#if path}
    <section class="card" aria-label="Path">
      <RouteStep {vhost} step={path} {fix} />
      {#if truncated}<p class="muted">The path is too large to list in full.</p>{/if}
    </section>
  {/if}
{/if}
{#if binding}<BindKey
    {vhost}
    source={binding.source}
    {key}
    nearest={binding}
    onclose={() => (binding = undefined)}
  />{/if}

<style>
  h2 {
    color: var(--tone);
    font-size: 16px;
    line-height: 24px;
  }

  .queues {
    gap: 2px 16px;
  }
</style>
