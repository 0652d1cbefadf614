<script lang="ts">
  import { address, session } from '../../api';
  import Form from '../../components/Form.svelte';
  import Page from '../../components/Page.svelte';
  import Tabs from '../../components/Tabs.svelte';
  import { download } from '../../lib/download';
  import { time } from '../../lib/format';
  import { route } from '../../lib/route.svelte';
  import ImportDefinitions from './ImportDefinitions.svelte';
  import Parameters from './Parameters.svelte';
  import ScopeField from './ScopeField.svelte';

  let vhost = $derived(route.vhost ?? '');

  async function save(): Promise<void> {
    const response = await session.send(address('/api/definitions/{vhost}', { vhost: vhost || undefined }));
    const scope = vhost && `-${vhost.replace(/[^\w-]/g, '_')}`;
    // Not parsed, which would change large integers.
    download(`definitions${scope}-${time(Date.now()).slice(0, 10)}.json`, await response.blob());
  }
</script>

<Page title="Definitions" about="The broker's configuration as a JSON file in RabbitMQ's format. It has no messages.">
  <Tabs
    tabs={[
      { id: 'files', title: 'Export and import' },
      { id: 'parameters', title: 'Parameters' },
    ]}
  >
    {#snippet children(tab)}
      {#if tab === 'parameters'}
        <Parameters />
      {:else}
        <section class="card">
          <h2>Export</h2>
          <Form action="Download definitions" onsubmit={save}>
            <div class="row">
              <ScopeField label="Export from" all="All virtual hosts" bind:value={vhost} />
            </div>
            {#if vhost}
              <p class="muted">
                The file has the exchanges, queues, bindings, policies, parameters and ingest rules of this virtual
                host, and no users. The URIs of links include their passwords.
              </p>
            {:else}
              <p class="notice warn">
                The file contains all users with their password hashes, and the passwords of links. Store it securely.
              </p>
            {/if}
          </Form>
        </section>
        <ImportDefinitions />
      {/if}
    {/snippet}
  </Tabs>
</Page>
