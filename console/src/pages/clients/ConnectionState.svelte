<script lang="ts">
  import { CONNECTION_STATES } from './clients';

  let { state }: { state: string } = $props();
</script>

<span class={['badge', CONNECTION_STATES[state]?.tone ?? 'ok']}>{state}</span>
