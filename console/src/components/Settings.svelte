<!-- @component The settings of a queue or exchange, each with the argument or policy that it comes from. -->
<script lang="ts">
  import { live } from '../api';
  import { value } from '../lib/format';
  import { to } from '../lib/route.svelte';
  import Loaded from './Loaded.svelte';
  import Table from './Table.svelte';

  let { kind, vhost, name }: { kind: 'queues' | 'exchanges'; vhost: string; name: string } = $props();

  // svelte-ignore state_referenced_locally
  const effective = live(`/api/${kind}/{vhost}/{name}/effective-settings`, () => ({ vhost, name }));
</script>

<section class="card">
  <h2>Effective settings</h2>
  <Loaded of={effective}>
    {#snippet children({ settings })}
      <Table
        label="Effective settings"
        rows={settings}
        key={({ key }) => key}
        columns={[
          { title: 'Setting', as: 'name', value: ({ key }) => key },
          { title: 'Value', as: 'name', value: (setting) => value(setting.value) },
          {
            title: 'Set by',
            value: ({ origin, by }) => `${origin} ${by ?? ''}`,
            href: ({ origin, by }) => (by ? to.policy(vhost, by, origin.startsWith('operator')) : undefined),
          },
        ]}
        empty="No argument or policy changes the defaults."
      />
    {/snippet}
  </Loaded>
</section>
