<!-- @component The doctor's findings about one queue. -->
<script lang="ts">
  import { live } from '../../api';
  import Findings from '../overview/Findings.svelte';

  let { vhost, name }: { vhost: string; name: string } = $props();

  const diagnosis = live('/api/doctor', () => ({ vhost }));
  const findings = $derived(
    (diagnosis.data?.findings ?? []).filter(
      (finding) => finding.object_type === 'queue' && finding.vhost === vhost && finding.object === name,
    ),
  );
</script>

{#if findings.length}<Findings {findings} />{/if}
