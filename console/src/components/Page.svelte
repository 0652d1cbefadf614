<!-- @component A page's heading, buttons and content. With `parent`, the title is an object's name. -->
<script lang="ts">
  import type { Snippet } from 'svelte';
  import { visibleName } from '../lib/format';
  import Name from './Name.svelte';

  interface Props {
    title: string;
    parent?: { title: string; href: string };
    /** One sentence under the heading. */
    about?: string;
    badges?: Snippet;
    actions?: Snippet;
    children: Snippet;
  }

  let { title, parent, about, badges, actions, children }: Props = $props();
</script>

<svelte:head><title>{visibleName(title)} · Menzil</title></svelte:head>

<header class="row">
  <div class="heading">
    <div class="row">
      {#if parent}<a href={parent.href}>{parent.title}</a><span class="muted" aria-hidden="true">/</span>{/if}
      <h1>
        {#if parent}<Name text={title} />{:else}{title}{/if}
      </h1>
      {@render badges?.()}
    </div>
    {#if about}<p class="muted">{about}</p>{/if}
  </div>
  {#if actions}<div class="row">{@render actions()}</div>{/if}
</header>
{@render children()}

<style>
  header {
    justify-content: space-between;
    min-height: 32px;
  }

  .heading {
    min-width: 0;
  }
</style>
