<!-- @component A decorative line drawing. `path` is SVG path data in a square of 24 units. -->
<script lang="ts">
  let { path }: { path: string } = $props();
</script>

<svg viewBox="0 0 24 24" width="16" height="16" aria-hidden="true"><path d={path} /></svg>

<style>
  svg {
    flex: none;
    fill: none;
    stroke: currentColor;
    stroke-width: 1.8;
    stroke-linecap: round;
    stroke-linejoin: round;
  }
</style>
