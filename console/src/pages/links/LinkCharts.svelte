<!-- @component A link's rate and lag over the selected time range. The line of the lag has a gap where it was unknown. -->
<script lang="ts">
  import type { Schema } from '../../api';
  import Plot from '../../components/Plot.svelte';
  import { count, rate } from '../../lib/format';
  import { range } from '../../lib/history';

  let { samples }: { samples: Schema['LinkSample'][] } = $props();

  const times = $derived(samples.map(({ timestamp }) => timestamp));
  const lags = $derived(samples.map(({ lag }) => lag ?? null));
  const span = $derived.by((): [number, number] => {
    const end = times.at(-1) ?? Date.now();
    return [end - (range().age - range().step) * 1000, end];
  });
  const note = $derived(times.length < 2 ? `Collecting samples, one every ${range().step} s` : undefined);
</script>

<div class="columns">
  <Plot
    title="Message rate"
    series={[{ label: 'Forwarded', color: 'out' }]}
    values={[samples.map((sample) => sample.rate)]}
    format={rate}
    scale="amount"
    {times}
    {span}
    {note}
  />
  <Plot
    title="Waiting messages"
    series={[{ label: 'Lag', color: 'in' }]}
    values={[lags]}
    format={count}
    hasUnknowns
    scale="amount"
    {times}
    {span}
    note={note ?? (lags.every((lag) => lag === null) ? 'Unknown in this time range' : undefined)}
  />
</div>
