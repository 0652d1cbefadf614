<!-- @component A plot of the server's samples over the selected time range. -->
<script lang="ts">
  import type { Schema } from '../api';
  import { bytes, decimal, rate } from '../lib/format';
  import { range } from '../lib/history';
  import Plot from './Plot.svelte';

  interface Props {
    title: string;
    /** `of` is a `_details` object with samples; `color` is a colour's name, such as `in`. */
    series: { label: string; color: string; of: Schema['Rate'] | null | undefined }[];
    /** Draws the change per second of counters, instead of the values. */
    perSecond?: boolean;
    isBytes?: boolean;
  }

  let { title, series, perSecond = false, isBytes = false }: Props = $props();

  const times = $derived.by(() => {
    const all = series
      .map(({ of }) => of?.samples ?? [])
      .reduce((most, one) => (one.length > most.length ? one : most), []);
    return all
      .map(({ timestamp }) => timestamp)
      .reverse()
      .slice(perSecond ? 1 : 0);
  });
  const values = $derived(
    series.map(({ of }) => {
      const samples = (of?.samples ?? []).toReversed();
      const points = samples.map(({ sample, timestamp }, at): [number, number | null] => {
        const before = samples[at - 1];
        if (!perSecond) return [timestamp, sample];
        return [
          timestamp,
          before ? (Math.max(0, sample - before.sample) * 1000) / (timestamp - before.timestamp) : null,
        ];
      });
      const known = Object.fromEntries(points);
      // The API leaves out counters that have never counted.
      return times.map((at) => (of ? (known[at] ?? null) : 0));
    }),
  );
  const span = $derived.by((): [number, number] => {
    const end = times.at(-1) ?? Date.now();
    return [end - (range().age - (perSecond ? range().step : 0)) * 1000, end];
  });
  const note = $derived.by(() => {
    if (series.every(({ of }) => !of)) return 'No messages since the node started';
    return times.length < 2 ? `Collecting samples, one every ${range().step} s` : undefined;
  });

  function format(value: number): string {
    if (isBytes) return bytes(value) + (perSecond ? '/s' : '');
    return perSecond ? rate(value) : decimal(value);
  }
</script>

<Plot {title} {series} {times} {values} {span} {format} {note} scale={isBytes ? 'bytes' : 'amount'} />
