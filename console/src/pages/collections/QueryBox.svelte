<!-- @component The field for a query, which is kept in the address as `q` when it is run. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import Field from '../../components/Field.svelte';
  import { visible } from '../../lib/format';
  import { route } from '../../lib/route.svelte';

  interface Props {
    label: string;
    hint: string;
    /** The text until a query is run. */
    initial?: string;
    placeholder?: string;
    /** With one row, Enter runs the query. Ctrl-Enter always does. */
    rows?: number;
    error: string | undefined;
    isRunning: boolean;
    /** Called if the address has this query already. */
    onrepeat: () => void;
    /** Controls beside the button. They get a function that runs the query with changed parameters. */
    tools?: Snippet<[typeof run]>;
  }

  let { label, hint, initial = '', placeholder, rows = 1, error, isRunning, onrepeat, tools }: Props = $props();

  const applied = $derived(route.get('q'));
  let text = $derived(applied || initial);

  function run(changes: Record<string, string> = {}): void {
    const wanted = { q: text.trim(), ...changes };
    const isSame = Object.entries(wanted).every(([name, value]) => route.get(name) === value);
    const firstPage = { skip: undefined, newest: undefined };
    if (!isSame) return route.go(route.with({ ...wanted, ...firstPage }));
    route.set(firstPage);
    onrepeat();
  }

  function onkeydown(event: KeyboardEvent): void {
    if (event.key !== 'Enter' || event.isComposing) return;
    if (!(event.ctrlKey || event.metaKey || (rows === 1 && !event.shiftKey))) return;
    event.preventDefault();
    run();
  }
</script>

<Field {label} {hint}>
  <textarea
    rows={Math.min(Math.max(rows, text.split('\n').length), 16)}
    spellcheck="false"
    autocapitalize="off"
    {placeholder}
    {onkeydown}
    bind:value={text}></textarea>
</Field>
<div class="row">
  <button class="primary" aria-busy={isRunning} onclick={() => run()}>Run{isRunning ? '…' : ''}</button>
  {@render tools?.(run)}
</div>
{#if error}<p class="notice lost" role="alert">{visible(error, true)}</p>{/if}
