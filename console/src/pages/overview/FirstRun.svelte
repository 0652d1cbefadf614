<script lang="ts">
  import { session, type Schema } from '../../api';
  import Tabs from '../../components/Tabs.svelte';
  import { copy } from '../../lib/download';
  import { currentVhost } from '../../lib/vhosts.svelte';
  import { snippets } from './snippets';

  let { listeners }: { listeners: Schema['Listener'][] } = $props();

  const port = (name: string): number | undefined => listeners.find(({ protocol }) => protocol === name)?.port;
  const user = $derived(session.user?.name ?? '');
  const all = $derived(
    snippets({
      host: location.hostname,
      amqpPort: port('amqp') ?? 5672,
      mqttPort: port('mqtt') ?? 1883,
      http: location.origin + location.pathname,
      user,
      password: user === 'guest' ? 'guest' : 'PASSWORD',
      vhost: currentVhost() ?? '/',
    }),
  );
</script>

<section class="card">
  <div>
    <h2>Send your first message</h2>
    <p class="muted">
      There are no queues or connections yet. Any RabbitMQ or MQTT client works; for a temporary broker with example
      traffic, run <code>menzil demo</code>.
    </p>
  </div>
  <Tabs tabs={all.map(({ title }) => ({ id: title, title }))}>
    {#snippet children(tab)}
      {const { install, code } = $derived(all.find(({ title }) => title === tab) ?? { code: '', install: '' })}
      <pre>{code}</pre>
      <div class="row">
        <button onclick={() => copy(code)}>Copy</button>
        {#if install}<span class="muted">Needs <code>{install}</code></span>{/if}
      </div>
    {/snippet}
  </Tabs>
</section>
