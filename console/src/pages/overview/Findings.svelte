<!-- @component The findings of `menzil doctor` or alerts, each with its fix and links to where it is made. -->
<script lang="ts" module>
  import type { Schema } from '../../api';

  /** The fields that findings and alerts share. */
  type Common = Pick<Schema['Finding'], 'vhost' | 'object' | 'text' | 'routing_key' | 'connection' | 'link'> &
    Record<'kind' | 'severity' | 'object_type', string> & { fix?: string | null };
</script>

<script lang="ts" generics="Finding extends Common">
  import type { Snippet } from 'svelte';
  import { session } from '../../api';
  import Advice from '../../components/Advice.svelte';
  import { plural, visible } from '../../lib/format';
  import { href, route, to } from '../../lib/route.svelte';
  import CollectionLink from './CollectionLink.svelte';

  interface Props {
    findings: Finding[];
    /** Whether some virtual hosts could not be examined. */
    isPartial?: boolean;
    noun?: string;
    /** How many are shown at first. */
    shown?: number;
    details?: Snippet<[Finding]>;
    buttons?: Snippet<[Finding]>;
  }

  let { findings, isPartial = false, noun = 'finding', shown = 3, details, buttons }: Props = $props();

  const ABOUT_COLLECTIONS = [
    'collection_backlog',
    'unreadable_payloads',
    'series_limit',
    'series_paused',
    'device_clock',
    'skipped_values',
    'alert_field_missing',
  ];
  let showsAll = $state(false);
  const serious = $derived(findings.filter(({ severity }) => severity === 'serious').length);

  function links({ object_type, object, routing_key, connection, ...finding }: Common): [string, string][] {
    const vhost = finding.vhost ?? '';
    const all: [string, string][] = [];
    if (ABOUT_COLLECTIONS.includes(finding.kind)) return all;
    if (finding.kind === 'dead_letter_backlog') all.push(['Open dead letters', to.deadLetters(vhost, object)]);
    else if (finding.link) all.push(['Open link', to.link(vhost, finding.link)]);
    else if (finding.kind === 'link_failing' || finding.kind === 'link_paused')
      all.push(['Open links', href(['links'], { vhost })]);
    else if (object_type === 'exchange' && typeof routing_key === 'string') {
      all.push(
        ['Inspect and capture', to.unroutable(vhost, object)],
        ['Explain', to.explain(vhost, object, routing_key)],
      );
    } else if (object_type === 'exchange') all.push(['Open exchange', to.exchange(vhost, object)]);
    else if (object_type === 'queue' && route.parts[0] !== 'queues') all.push(['Open queue', to.queue(vhost, object)]);
    else if (object_type === 'mqtt_session') all.push(['Open session', to.mqttSession(vhost, object)]);
    else if (object_type === 'node' && session.has('monitoring'))
      // A finding about another node of a cluster begins with its name.
      all.push(['Open node', href(['node', ...(/^On node (\S+): /.exec(finding.text)?.slice(1) ?? [])])]);
    else if (object_type === 'cluster' && session.has('monitoring') && route.parts[0] !== 'cluster')
      all.push(['Open cluster', href(['cluster'])]);
    if (connection && session.has('monitoring')) all.push(['Open connection', to.connection(connection)]);
    return all;
  }
</script>

<p class="unseen" role="status">{serious ? plural(serious, `serious ${noun}`) : ''}</p>
{#if findings.length}
  <section aria-label={noun === 'alert' ? 'Alerts' : 'Findings'}>
    {#each showsAll ? findings : findings.slice(0, shown) as finding, at (`${at} ${finding.kind}`)}
      <article class={finding.severity === 'serious' ? 'lost' : 'warn'}>
        <span class="badge">{finding.severity === 'serious' ? 'Serious' : 'Warning'}</span>
        <div class="text">
          <p>{visible(finding.text)}</p>
          {#if finding.fix}<p class="muted"><Advice text={finding.fix} /></p>{/if}
          {#if details}<p class="muted">{@render details(finding)}</p>{/if}
        </div>
        <div class="row">
          {#each links(finding) as [label, address] (label)}<a class="button small" href={address}>{label}</a>{/each}
          {#if ABOUT_COLLECTIONS.includes(finding.kind)}
            <CollectionLink vhost={finding.vhost ?? ''} name={finding.object} />
          {/if}
          {@render buttons?.(finding)}
        </div>
      </article>
    {/each}
    {#if findings.length > shown}
      <button class="quiet" aria-expanded={showsAll} onclick={() => (showsAll = !showsAll)}>
        {showsAll ? `Show fewer ${noun}s` : `Show ${plural(findings.length - shown, `more ${noun}`)}`}
      </button>
    {/if}
  </section>
{:else if !isPartial}
  <p class="notice ok"><b class="ok">✓</b>&ensp;No problems found.</p>
{/if}

<style>
  section {
    display: grid;
    overflow: hidden;
    border: 1px solid var(--line);
    border-radius: 8px;
    background: var(--surface);
  }

  article {
    display: flex;
    flex-wrap: wrap;
    align-items: start;
    gap: 6px 12px;
    padding: 12px 16px;
    box-shadow: inset 3px 0 var(--tone);
  }

  section > * + :is(article, button.quiet) {
    border-top: 1px solid var(--line);
    border-radius: 0;
  }

  .badge {
    width: 68px;
    margin-top: 1px;
    text-align: center;
  }

  .text {
    flex: 1 1 320px;
    min-width: 0;
    color: var(--text);
    overflow-wrap: anywhere;
  }

  .muted {
    margin-top: 2px;
    font-size: 13px;
    line-height: 18px;
  }
</style>
