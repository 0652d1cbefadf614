<!-- @component An exchange on a message's path, and everything that follows it. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import type { Schema } from '../../api';
  import Name from '../../components/Name.svelte';
  import { count, duration, exchangeName, plural, visible } from '../../lib/format';
  import { to } from '../../lib/route.svelte';
  import BindingMatch from './BindingMatch.svelte';
  import RouteStep from './RouteStep.svelte';

  interface Props {
    vhost: string;
    step: Schema['RouteStep'];
    /** Shown beside each near miss. */
    fix: Snippet<[Schema['ExplainedBinding']]>;
  }

  let { vhost, step, fix }: Props = $props();

  const unlisted = $derived(step.matched_count - step.matched.length);
</script>

<p>
  Exchange <Name text={exchangeName(step.exchange)} href={to.exchange(vhost, step.exchange)} />
  <span class="muted">
    {step.type} · {count(step.matched_count)} of {plural(step.binding_count, step.exchange ? 'binding' : 'queue')}
    {step.matched_count === 1 || step.binding_count === 1 ? 'matches' : 'match'}
    {#if step.delay_ms}· delays the message by {duration(step.delay_ms)}{/if}
    {#if step.choice}· {visible(step.choice)}{/if}
  </span>
</p>
<ul>
  {#each step.matched as { binding, next }, at (at)}
    <li>
      <BindingMatch {vhost} {binding} />
      {#if next}<div class="next"><RouteStep {vhost} step={next} {fix} /></div>{/if}
    </li>
  {/each}
  {#if unlisted}<li class="muted">{plural(unlisted, 'more matching binding')}</li>{/if}
  {#each step.near_misses as binding, at (at)}
    <li><BindingMatch {vhost} {binding}>{@render fix(binding)}</BindingMatch></li>
  {/each}
  {#if step.alternate?.used}
    <li>
      <p>
        <span class="badge in">Alternate</span>&ensp;No binding matches, so the message goes to <Name
          text={step.alternate.exchange}
        />.
      </p>
      {#if step.alternate.next}<div class="next"><RouteStep {vhost} step={step.alternate.next} {fix} /></div>{/if}
    </li>
  {:else if step.alternate && !step.alternate.exists}
    <li class="warn">Its alternate exchange <Name text={step.alternate.exchange} /> does not exist.</li>
  {/if}
</ul>

<style>
  ul,
  li,
  .next {
    display: flex;
    flex-direction: column;
    gap: 10px;
    min-width: 0;
  }

  li.warn {
    display: block;
  }

  ul {
    margin-left: 4px;
    padding-left: min(14px, 2vw);
    border-left: 2px solid var(--line);
    list-style: none;
  }

  ul:not(:has(li)) {
    display: none;
  }

  .next {
    padding-left: min(20px, 2vw);
  }
</style>
