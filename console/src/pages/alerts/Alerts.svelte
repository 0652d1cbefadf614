<!-- @component The alerts that are firing, and the silences. -->
<script lang="ts">
  import { api, live, session } from '../../api';
  import Filter from '../../components/Filter.svelte';
  import Loaded from '../../components/Loaded.svelte';
  import Page from '../../components/Page.svelte';
  import Table from '../../components/Table.svelte';
  import { attempt } from '../../lib/feedback.svelte';
  import { plural, time, visible } from '../../lib/format';
  import { href, route } from '../../lib/route.svelte';
  import { showsVhosts } from '../../lib/vhosts.svelte';
  import Findings from '../overview/Findings.svelte';
  import type { Alert, Silence } from './alert';
  import SilenceForm from './SilenceForm.svelte';

  const report = live('/api/alerts', () => ({ vhost: route.vhost }));
  const wanted = $derived(route.get('q').toLowerCase());
  let silenced = $state.raw<Alert>();

  const sendTest = () => attempt(() => api.post('/api/alerts/test', {}), 'The receiver accepted the test alert.');
  const end = ({ key }: Silence) =>
    attempt(() => api.delete('/api/alerts/silences/{alert}', { alert: key }), 'Ended the silence.');

  function mayEnd({ key, user }: Silence): boolean {
    if (session.has('administrator') || user === session.user?.name) return true;
    return !!report.data?.alerts.some((alert) => alert.may_silence && `${alert.key}:`.startsWith(`${key}:`));
  }

  function chartOf({ vhost, object, field, topic }: Alert): string {
    return href(['collections', vhost ?? '', object], { field: field ?? undefined, devices: JSON.stringify([topic]) });
  }
</script>

{#snippet details({ since, vhost, silenced_until }: Alert)}
  Since {time(since)}{vhost && showsVhosts() ? `, in virtual host ${visible(vhost)}` : ''}
  {#if silenced_until}<span class="badge muted">Silenced until {time(silenced_until)}</span>{/if}
{/snippet}

{#snippet buttons(alert: Alert)}
  {#if alert.kind === 'reading'}<a class="button small" href={chartOf(alert)}>Open chart</a>{/if}
  {#if alert.may_silence}<button class="small" onclick={() => (silenced = alert)}>Silence</button>{/if}
{/snippet}

{#snippet silenceButtons(silence: Silence)}
  {#if mayEnd(silence)}<button class="small" onclick={() => end(silence)}>End silence</button>{/if}
{/snippet}

<Page title="Alerts" about="Readings outside their limits, silent devices, and the doctor's warnings.">
  {#snippet actions()}
    {#if report.data?.has_url && session.has('administrator')}<button onclick={sendTest}>Send a test</button>{/if}
  {/snippet}
  <Loaded of={report} what="virtual host">
    {#snippet children({ alerts, omitted, errors, has_url, silences })}
      {const matching = $derived(alerts.filter(({ key, text }) => `${key} ${text}`.toLowerCase().includes(wanted)))}
      {#each errors as error, at (at)}<p class="notice warn" role="status"><b>Unknown:</b> {visible(error)}</p>{/each}
      {#if !has_url}
        <p class="notice">To have alerts sent to a chat tool or a pager, set <code>alert_url</code> on the server.</p>
      {/if}
      {#if alerts.length}
        <div class="row">
          <Filter label="Filter alerts" />
          <span class="muted">
            {plural(matching.length, 'alert')}{omitted ? `; the server left out ${plural(omitted, 'other')}` : ''}
          </span>
        </div>
        {#if matching.length}<Findings noun="alert" findings={matching} shown={50} {details} {buttons} />{/if}
      {:else if !errors.length && !report.error && !report.missing}
        <p class="notice ok">
          <b class="ok">✓</b>&ensp;No alerts are firing.
          {#if !session.has('administrator')}This page shows only the alerts that you have permission to see.{/if}
        </p>
      {/if}
      <h2>Silences</h2>
      <Table
        label="silences"
        rows={silences}
        key={({ key }) => key}
        columns={[
          { title: 'Key', as: 'name', value: (s) => s.key },
          { title: 'Until', value: (s) => time(s.until) },
          { title: 'User', as: 'name', value: (s) => s.user },
          { title: 'Reason', value: (s) => s.reason },
          { title: '', cell: silenceButtons },
        ]}
        empty="No alerts are silenced."
      />
    {/snippet}
  </Loaded>
</Page>
{#if silenced}<SilenceForm alert={silenced} onclose={() => (silenced = undefined)} />{/if}
