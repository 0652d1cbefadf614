<!-- @component A row of key figures. -->
<script lang="ts">
  interface Figure {
    label: string;
    value: string;
    note?: string | false | undefined;
    /** A colour class, for a value that needs attention. */
    tone?: string | false | undefined;
    href?: string;
  }

  let { figures }: { figures: Figure[] } = $props();
</script>

<dl>
  {#each figures as { label, value, note, tone, href } (label)}
    <div>
      <dt class="muted">
        {#if href}<a {href}>{label}</a>{:else}{label}{/if}
      </dt>
      <dd>
        <strong class={tone || undefined}>{value}</strong>
        {#if note}<span class="muted small">({note})</span>{/if}
      </dd>
    </div>
  {/each}
</dl>

<style>
  dl {
    display: flex;
    flex-wrap: wrap;
    gap: 1px;
    overflow: hidden;
    border: 1px solid var(--line);
    border-radius: 8px;
    background: var(--line);
  }

  div {
    flex: 1 1 124px;
    padding: 10px 16px;
    background: var(--surface);
  }

  dt {
    font-size: 13px;
  }

  a {
    color: inherit;
  }

  strong {
    font-size: 20px;
    line-height: 28px;
    font-weight: 600;
  }

  span {
    margin-left: 2px;
    white-space: nowrap;
  }
</style>
