<!-- @component Gives a renamed routing key all destinations of the old one. -->
<script lang="ts">
  import { api, messageOf } from '../../api';
  import Dialog from '../../components/Dialog.svelte';
  import Form from '../../components/Form.svelte';
  import Name from '../../components/Name.svelte';
  import { toast } from '../../lib/feedback.svelte';
  import { plural, visible } from '../../lib/format';

  interface Props {
    vhost: string;
    source: string;
    keys: { from: string; to: string };
    /** The user wants to choose one destination instead. */
    onchoose: () => void;
    onclose: () => void;
  }

  let { vhost, source, keys, onchoose, onclose }: Props = $props();

  const copy = (dry_run: boolean) =>
    api.post('/api/bindings/{vhost}/e/{source}/copy', { vhost, source, dry_run }, keys);

  async function bind(): Promise<void> {
    toast(`Bound the key to ${plural((await copy(false)).destinations.length, 'destination')}.`);
    onclose();
  }
</script>

<Dialog title="Bind the routing key" {onclose}>
  <Form action="Bind" onsubmit={bind} oncancel={onclose}>
    {#await copy(true)}
      <p aria-busy="true">Loading…</p>
    {:then { destinations, collections }}
      <p>
        Messages with the key <Name text={keys.to} /> will go to the {plural(destinations.length, 'destination')} of
        <Name text={keys.from} />. The new bindings take effect together.
      </p>
      <ul class="row">
        {#each destinations as name, at (at)}<li class="notice"><Name text={name} /></li>{/each}
      </ul>
      {#if collections}
        <p class="notice warn">
          Collection <Name text={collections.join(', ')} /> stores the old key and not the new one. Add a rule for the new
          key under Collections before you replay, or it will lack these messages.
        </p>
      {/if}
    {:catch error}
      <p class="notice warn">{visible(messageOf(error))}</p>
    {/await}
    <div><button type="button" class="small" onclick={onchoose}>Choose one destination instead</button></div>
  </Form>
</Dialog>

<style>
  ul {
    padding: 0;
    list-style: none;
  }

  li {
    padding: 2px 8px;
  }
</style>
