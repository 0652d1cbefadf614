<!-- @component The buttons that edit and delete a table row. -->
<script lang="ts">
  import { visible } from '../../lib/format';

  interface Props {
    /** Tells the rows' buttons apart for screen readers. */
    name: string;
    onedit?: () => void;
    ondelete?: () => void;
    deleteLabel?: string;
  }

  let { name, onedit, ondelete, deleteLabel = 'Delete' }: Props = $props();
</script>

{#if onedit}<button aria-label="Edit {visible(name)}" onclick={onedit}>Edit</button>{/if}
{#if ondelete}<button class="danger" aria-label="{deleteLabel} {visible(name)}" onclick={ondelete}>
    {deleteLabel}
  </button>{/if}
