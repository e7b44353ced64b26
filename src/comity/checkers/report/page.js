"use strict";(()=>{
const D=JSON.parse(document.getElementById("data").textContent);
const el=id=>document.getElementById(id);
function make(tag,kind,text,parent){
 const e=document.createElement(tag);if(kind)e.className=kind;if(text!==undefined)e.textContent=text;
 if(parent)parent.appendChild(e);return e}
function svg(tag,attributes,parent,text){
 const e=document.createElementNS("http://www.w3.org/2000/svg",tag);
 for(const k in attributes)e.setAttribute(k,attributes[k]);
 if(text!==undefined)e.textContent=text;if(parent)parent.appendChild(e);return e}
let colours={};
const colour=name=>colours[name]??=getComputedStyle(document.documentElement).getPropertyValue("--"+name).trim();
const number=n=>n.toLocaleString("en-US");
const many=(n,one)=>number(n)+" "+one+(n===1?"":"s");

// Operations ---------------------------------------------------------------------------------------------------
const O=D.operations,N=O.row.length;
const whereIs=O.index?new Map(O.index.map((index,i)=>[index,i])):null;
const at=index=>whereIs?whereIs.get(index):index<N?index:undefined;
const indexOf=i=>O.index?O.index[i]:i;
const places=list=>list.map(at).filter(i=>i!==undefined);
const key=i=>O.key[i]<0?"":O.keys[O.key[i]];
const isTransaction=i=>Array.isArray(O.asked[i]);
const nameOf=i=>(D.transactions?"T":"#")+indexOf(i);
const process=i=>{const p=D.processes[O.row[i]];return /^-?\d+$/.test(p)?"process "+p:p};
function lines(i){
 if(isTransaction(i))return O.asked[i];
 let text=O.names[O.f[i]];
 if(key(i))text+=" "+key(i);
 if(O.asked[i])text+=" "+O.asked[i];
 if(O.answer[i])text+=" → "+O.answer[i];
 else if(O.outcomes[i]==="i"&&!O.asked[i])text+=" → ?";
 return [text]}
const label=i=>lines(i).join(isTransaction(i)?" · ":"")+(O.outcomes[i]==="f"?" ✗":"");
const brief=i=>{const t=label(i);return t.length>48?t.slice(0,22)+"…"+t.slice(-22):t};
const short=(text,most)=>text.length>most?text.slice(0,most/2-1)+"…"+text.slice(-most/2):text;
const OUTCOME={o:"ok",f:"failed",i:"unknown outcome: may take effect later, or never"};

// The operations of each row, and the start and end of each operation on the selected axis.
const rows=D.processes.map(()=>[]);
for(let i=0;i<N;i++)rows[O.row[i]].push(i);
const S=new Float64Array(N),E=new Float64Array(N),NEXT=new Int32Array(N).fill(-1);
for(const row of rows)for(let j=1;j<row.length;j++)NEXT[row[j-1]]=row[j];
let byTime=false,axisEnd=1;
function computeExtents(){
 const last=D.events,times=byTime?O.begun.reduce((m,t,i)=>Math.max(m,t,O.ended[i]),0):0;
 axisEnd=Math.max(1,byTime?times*1.01:last);
 for(const row of rows){
  let before=0;
  for(let j=0;j<row.length;j++){
   const i=row[j],next=row[j+1];
   let s=byTime?O.begun[i]:O.invoked[i],e=byTime?O.ended[i]:O.completed[i];
   if(O.outcomes[i]==="i"||e<0)e=next===undefined?axisEnd:byTime?O.begun[next]:O.invoked[next];
   s=Math.max(s,before);e=Math.max(e,s);S[i]=s;E[i]=before=e}}}
computeExtents();
function search(row,isPast){let a=0,b=row.length;while(a<b){const m=a+b>>1;isPast(row[m])?b=m:a=m+1}return a}

// Summary text ------------------------------------------------------------------------------------------------
document.title=D.headline.map(p=>p[0]).join("")+" · comity check";
el("file").textContent=D.name;
for(const [text,tone] of D.headline)make("span",tone,text,el("verdict"));
el("verdict").dataset.status=D.status;
function facts(){
 const say=(b,rest)=>{const s=make("span","",undefined,el("facts"));make("b","",b,s);s.append(" "+rest)};
 const n=D.total,o=D.outcomes;
 say(number(n),D.transactions?n===1?"transaction":"transactions":n===1?"operation":"operations");
 if(o.fail)say(number(o.fail),"failed");
 if(o.info)say(number(o.info),"with unknown outcome");
 say(number(D.processes.length),D.processes.length===1?"process":"processes");
 if(!D.transactions&&D.keys>1)say(number(D.keys),"keys");
 if(D.faults.length)say(number(D.faults.length),D.faults.length===1?"fault event":"fault events");
  const read=make("span","","read as ",el("facts"));make("b","",D.type,read);
 say(D.seconds<.001?"under 1 ms":D.seconds<1?Math.round(D.seconds*1000)+" ms":+D.seconds.toFixed(2)+" s","to check")}
facts();
for(const line of D.assumptions)make("li","",line,el("assumptions"));
// Select the first verdict that can be drawn.
const FIRST=D.verdicts.find(v=>v.cycle.length||v.order.length)??D.verdicts[0]??null;
const NOT={violation:"not ",unknown:"undecided: ",untested:"untested: "};
function lead(){
 const box=el("lead"),v=FIRST;
 if(D.status==="untested"){box.textContent=D.total?D.established[0].toUpperCase()+D.established.slice(1)+".":"The history has no operations.";return}
 if(!v||D.status==="valid"){box.textContent="The history satisfies every model that was checked.";return}
 if(v.anomaly){make("b",v.status,v.anomaly,box);box.append(": "+(v.meaning||v.explanation)+".")}
 else if(v.order.length&&v.stuck.length){
  const last=at(v.order.at(-1)),next=at(v.stuck[0]);
  box.append("No order that respects real time explains every response. The longest valid order ends with ");
  make("code","",brief(last),box);box.append(" ("+process(last)+"), and ");make("code",v.status,brief(next),box);
  box.append(" ("+process(next)+") cannot follow.")}
 else box.textContent=v.explanation.split("\n")[0]}
lead();

// Model lattice -----------------------------------------------------------------------------------------------
const PLACES={
 linearizable:[400,0],sequential:[400,1],causal:[320,2],"causal-convergence":[575,2],pram:[222,3],
 "writes-follow-reads":[440,3],"read-your-writes":[72,4],"monotonic-reads":[222,4],"monotonic-writes":[370,4],
 eventual:[480,5],
 "strict-serializable":[300,0],"strong-session-serializable":[140,1],"strong-snapshot-isolation":[440,1],
 serializable:[140,2],"strong-session-snapshot-isolation":[440,2],"snapshot-isolation":[440,3],
 "repeatable-read":[140,4],"parallel-snapshot-isolation":[440,4],"cursor-stability":[140,5],
 "read-atomic":[440,5],"monotonic-atomic-view":[360,6],"read-committed":[250,7],"read-uncommitted":[250,8]};
function lattice(){
 const box=el("lattice");box.textContent="";
 const levels=[...new Set(D.models.map(m=>PLACES[m[0]][1]))].sort((a,b)=>a-b),room=box.clientWidth;
 const status=new Map(D.models.map(m=>[m[0],m[1]])),spot=new Map;
 // On a narrow screen, wrap the names and space each level evenly.
 const narrow=D.models.length>3&&room>0&&room<520,words=new Map;
 for(const [n] of D.models){
  const share=room/D.models.filter(m=>PLACES[m[0]][1]===PLACES[n][1]).length,most=narrow?(share-21)/7.1:99;
  words.set(n,n.split(/(?<=-)/).reduce((all,p)=>{const last=all.at(-1);
   last&&(last+p).length<=most?all[all.length-1]=last+p:all.push(p);return all},[]))}
 const HIGH=7+7*Math.max(...[...words.values()].map(w=>w.length)),STEP=2*HIGH+26;
 const half=n=>Math.max(...words.get(n).map(p=>p.length))*3.55+(narrow?10:13);
 levels.forEach((level,row)=>{
  const those=D.models.map(m=>m[0]).filter(n=>PLACES[n][1]===level).sort((a,b)=>PLACES[a][0]-PLACES[b][0]);
  those.forEach((n,p)=>spot.set(n,[narrow?(p+.5)*room/those.length:PLACES[n][0],row*STEP+HIGH+6]))});
 const xs=[...spot].flatMap(([n,[x]])=>[x-half(n),x+half(n)]);
 const left=Math.min(...xs)-4,width=Math.max(...xs)-left+4,height=levels.length*STEP-14;
 const root=svg("svg",{width,height,viewBox:`${left} 0 ${width} ${height}`,role:"img","aria-label":D.established},box);
 for(const [n,own,weaker] of D.models)for(const w of weaker){
  const [x1,y1]=spot.get(n),[x2,y2]=spot.get(w),crosses=own!=="valid"&&status.get(w)==="valid";
  svg("line",{x1,y1:y1+HIGH,x2,y2:y2-HIGH,stroke:own==="valid"?"var(--ok)":crosses?"var(--bad)":"var(--edge)","stroke-width":crosses?1.8:1.4,
   "stroke-dasharray":crosses?"4 4":"none"},root)}
 const strongest=new Set(D.strongest);
 for(const [n,own,,meaning] of D.models){
  const [x,y]=spot.get(n),g=svg("g",{"data-model":n,"data-status":own},root),best=strongest.has(n);
  const c=own==="valid"?"ok":own==="violation"?"bad":"maybe",w=half(n);
  svg("title",{},g,`${n}: ${own}\n${meaning}`);
  svg("rect",{x:x-w,y:y-HIGH,width:2*w,height:2*HIGH,rx:14,fill:best?`var(--${c})`:own==="violation"?"var(--panel)":`var(--${c}-soft)`,
   stroke:`var(--${c})`,"stroke-width":1.4,"stroke-dasharray":c==="maybe"?"5 3":"none"},g);
  words.get(n).forEach((text,line,all)=>{
   const t=svg("text",{x,y:y+4.5+(line-(all.length-1)/2)*14,"text-anchor":"middle"},g,text);
   t.style.fill=best?"var(--panel)":`var(--${c})`;t.style.fontWeight=best?700:500;
   if(own==="violation")t.style.opacity=.95})}
 const keyed=el("lattice-legend");keyed.textContent="";
 const say=(style,text)=>{const s=make("span","",undefined,keyed),i=make("i","","",s);Object.assign(i.style,style);s.append(text)};
 if(strongest.size)say({background:"var(--ok)"},"strongest model satisfied");
 if(D.models.some(m=>m[1]==="valid"&&!strongest.has(m[0])))say({background:"var(--ok-soft)",borderColor:"var(--ok)"},"implied");
 if(D.models.some(m=>m[1]==="violation"))say({borderColor:"var(--bad)"},"violated");
 if(D.models.some(m=>m[1]!=="valid"&&m[2].some(w=>status.get(w)==="valid")))
  say({height:0,width:"26px",borderRadius:0,border:0,borderTop:"2px dashed var(--bad)",verticalAlign:"3px"},"boundary of satisfied models");
 // Beside the lattice, list the strongest models that hold and the weakest that do not.
 const list=el("models");list.textContent="";
 const frontier=D.models.filter(([n,own,weaker])=>strongest.has(n)||own!=="valid"&&weaker.every(w=>status.get(w)!==own));
 for(const [n,own,,meaning] of frontier.reverse().sort((a,b)=>strongest.has(b[0])-strongest.has(a[0])).slice(0,5)){
  make("dt",own,(NOT[own]??"")+n,list);make("dd","",meaning,list)}
 if(D.models.some(m=>m[1]==="unknown"))say({background:"var(--maybe-soft)",border:"1.5px dashed var(--maybe)"},"undecided");
}
lattice();

// Findings ----------------------------------------------------------------------------------------------------
let chosen=null,witness=[],stuck=new Set,marked=new Set,order=[],rank=new Map,points=[],inRow=new Map,picked=-1,hover=-1;
D.verdicts.forEach((v,n)=>{
 const b=make("button","verdict "+v.status,undefined,el("verdicts"));b.type="button";b.dataset.verdict=n;
 make("b","",v.anomaly||(v.status==="violation"?"no valid order":"a limit was reached"),b);
 make("span","not",(v.key?" · key "+v.key:"")+" · "+NOT[v.status]+v.models.join(", "+NOT[v.status]),b);
 const summary=v.meaning||(v.order.length?number(v.order_begins-1+v.order.length)+" of "+many(v.witness_operations,"operation")+
  " can be ordered; no other operation can follow":v.explanation.split("\n")[0]);make("span","meaning",summary.length>200?summary.slice(0,200)+"…":summary,b);
 b.onclick=()=>choose(v)});
// Show the first findings, and the rest on request.
const MAX_SHOWN=6,others=[...el("verdicts").children].slice(MAX_SHOWN);
if(others.length>2&&D.verdicts.indexOf(FIRST)<MAX_SHOWN){
 for(const b of others)b.hidden=true;
 el("others").hidden=false;el("others").textContent="show "+others.length+" more";
 el("others").onclick=()=>{for(const b of others)b.hidden=false;el("others").hidden=true}}
el("findings").hidden=!D.verdicts.length;el("pair").classList.toggle("alone",!D.verdicts.length);
el("found").textContent=D.more_verdicts?"the first "+(D.verdicts.length)+", "+D.more_verdicts+" more omitted":"";

function choose(v){
 chosen=v;witness=v?places(v.witness):[];stuck=new Set(v?places(v.stuck):[]);order=v?places(v.order):[];
 const ringed=v?places(v.cycle.flatMap(e=>[e[0],e[1]])):[];
 marked=new Set([...witness,...ringed,...stuck,...order]);witness=[...marked].sort((a,b)=>a-b);
 rank=new Map(order.map((o,i)=>[o,i+v.order_begins]));inRow=new Map;
 for(const i of witness)(inRow.get(O.row[i])??inRow.set(O.row[i],[]).get(O.row[i])).push(i);
 picked=hover=-1;hideTip();
 [...el("verdicts").children].forEach((b,n)=>b.classList?.toggle("on",D.verdicts[n]===v));
 arrange(witness.length>0&&D.processes.length>10&&inRow.size<D.processes.length);
 for(const e of [el("focus"),...document.querySelectorAll(".mine")])e.hidden=!witness.length;
 linearize();picture();legend();focus()}

// The diagram of a finding: a cycle as a ring, a partial order as a line, or else the witness operations.
function card(i,keys,kind,parent){
 const b=make("button","card"+(kind?" "+kind:""),undefined,parent);b.type="button";b.dataset.operation=indexOf(i);
 const who=make("div","who",undefined,b);make("b","",nameOf(i),who);who.append(process(i));
 if(O.outcomes[i]!=="o")make("em","",O.outcomes[i]==="f"?"failed":"unknown",who);
 let all=lines(i).map(text=>[text,keys.has(micro(text))]),cut=0;
 if(all.length>7){const kept=all.filter(l=>l[1]);const rest=all.filter(l=>!l[1]).slice(0,Math.max(0,7-kept.length));
  const show=new Set([...kept.slice(0,7),...rest]);cut=all.length-show.size;all=all.filter(l=>show.has(l))}
 for(const [text,on] of all)make("code",on&&isTransaction(i)?"key":"",text,b);
 if(cut)make("div","more","and "+cut+" more",b);
 b.onmouseenter=e=>{hover=i;tip(i,e.clientX,e.clientY);draw()};b.onmousemove=e=>tip(i,e.clientX,e.clientY);
 b.onmouseleave=b.onblur=()=>{hover=-1;hideTip();draw()};
 b.onfocus=()=>{if(!b.matches(":focus-visible"))return;
  hover=i;const r=b.getBoundingClientRect();tip(i,r.left+r.width/2,r.bottom-12);draw()};
 b.onclick=()=>{picked=i;reveal(i);el("timeline").scrollIntoView({block:"nearest"})};
 return b}
const micro=text=>text.split(" ")[1]??"";
const tone=kind=>kind==="rw"||kind==="initial"?"rw":/real-time|process|session/.test(kind)?"time":"";
const inkOf=kind=>tone(kind)==="rw"?"var(--bad)":tone(kind)==="time"?"var(--dim)":"var(--accent)";

function picture(){
 const box=el("cards"),steps=el("steps");box.textContent="";steps.textContent="";box.className="";box.style.cssText="";
 el("explanation").textContent=chosen?chosen.explanation:"";
 el("picture").hidden=!chosen||!marked.size;if(!chosen||!marked.size)return;
 // Where there is room: beside a tall lattice, under a short one, or by itself.
 const small=chosen.cycle.length<=4&&innerWidth>1000;
 if(small&&D.transactions)el("right").append(el("picture"));
 else if(small&&D.models.length<3)el("left").append(el("picture"));
 else el("pair").after(el("picture"));
 if(chosen.cycle.length){
  el("picture-title").textContent="Dependency cycle";
  ring(box);
  chosen.cycle.forEach((e,n)=>{const li=make("li","",undefined,steps),b=make("b","",(n+1)+". "+e[2],li);
   b.style.color=inkOf(e[2]);li.append(e[4])});
  if(chosen.cycle_steps>chosen.cycle.length)make("li","","… and "+(chosen.cycle_steps-chosen.cycle.length)+" more steps",steps)}
 else if(order.length){
  el("picture-title").textContent="Longest valid order and conflicting operations";
  box.className="flow";const last=order.slice(-8),from=order.length-last.length;
  if(from||chosen.order_begins>1)make("span","then","… →",box);
  last.forEach((i,n)=>{if(n)make("span","then","→",box);card(i,new Set,"",box).querySelector("b").textContent=rank.get(i)+"."});
  make("span","no","✕",box);
  [...stuck].slice(0,6).forEach(i=>card(i,new Set,"stuck",box));
  if(stuck.size>6)make("span","then","and "+(stuck.size-6)+" more",box)}
 else{
  const few=stuck.size?[...stuck].slice(0,12):witness.slice(-12);
  el("picture-title").textContent=chosen.status==="unknown"?"Progress before the limit":"Operations involved";
  box.className="flow";for(const i of few)card(i,new Set([chosen.key]),stuck.has(i)?"stuck":"",box)}}

function ring(box){
 const cycle=chosen.cycle,closed=cycle.at(-1)[1]===cycle[0][0];
 const stops=cycle.map(e=>e[0]);if(!closed)stops.push(cycle.at(-1)[1]);
 const n=stops.length,wide=el("stage").clientWidth||900;
 const pillOf=(e,p)=>`${p+1}. ${e[2]}${e[3]?" "+short(e[3],16):""}`;
 const columns=n<=2?n:n===3?2:Math.ceil(n/2),longest=Math.max(...cycle.map((e,p)=>pillOf(e,p).length-3));
 const gap=Math.min(230,Math.max(n===2?190:120,longest*7.4+74));
 const most=Math.max(...stops.map(s=>{const i=at(s);return i===undefined?8:Math.max(...lines(i).map(t=>t.length),20)}));
 const room=(wide-4-(columns-1)*gap)/columns,stacked=room<190;
 const cardWidth=stacked?Math.min(360,wide-34):Math.max(190,Math.min(360,most*7.9+30,room));
 box.className="ring";const root=svg("svg",{width:1,height:1},box);
 const defs=svg("defs",{},root);
 for(const [id,c] of [["rw","bad"],["time","dim"],["plain","accent"]]){
  const m=svg("marker",{id:"tip-"+id,viewBox:"0 0 10 10",refX:9,refY:5,markerWidth:9,markerHeight:9,
   markerUnits:"userSpaceOnUse",orient:"auto"},defs);svg("path",{d:"M0 .5L10 5L0 9.5z",fill:`var(--${c})`},m)}
 const cards=stops.map((s,p)=>{const i=at(s);if(i===undefined)return null;
  const keys=new Set([cycle[p]?.[3],cycle[(p+n-1)%n]?.[3]]);
  const c=card(i,keys,"",box);c.style.width=cardWidth+"px";return c});
 const high=p=>cards[p]?.offsetHeight??40,top=[...Array(columns).keys()],bottom=[...Array(n-columns).keys()].map(p=>p+columns);
 const topHeight=Math.max(...top.map(high)),bottomHeight=bottom.length?Math.max(...bottom.map(high)):0;
 const total=columns*cardWidth+(columns-1)*gap,offset=Math.max(0,(wide-4-total)/2),pad=n===2?14:6,below=topHeight+(bottom.length?74:0);
 const boxes=[];
 top.forEach(p=>boxes[p]={x:offset+p*(cardWidth+gap),y:pad+(topHeight-high(p))/2,w:cardWidth,h:high(p)});
 bottom.forEach((p,j)=>{const column=columns-1-j-(columns-bottom.length)/2;
  boxes[p]={x:offset+column*(cardWidth+gap),y:pad+below+(bottomHeight-high(p))/2,w:cardWidth,h:high(p)}});
 if(stacked){let y=6;for(let p=0;p<n;p++){boxes[p]={x:0,y,w:cardWidth,h:high(p)};y+=high(p)+54}}
 boxes.forEach((b,p)=>{if(cards[p]){cards[p].style.left=b.x+"px";cards[p].style.top=b.y+"px"}});
 const width=stacked?wide-4:Math.max(total+offset,10),height=stacked?boxes[n-1].y+boxes[n-1].h+44:pad*2+below+bottomHeight+4;
 box.style.width=width+"px";box.style.height=height+"px";root.setAttribute("width",width);root.setAttribute("height",height);
 cycle.forEach((e,p)=>{
  const a=boxes[p],b=boxes[(p+1)%n];let path,x,y;if(!a||!b)return;
  const ax=a.x+a.w/2,bx=b.x+b.w/2,ay=a.y+a.h/2,by=b.y+b.h/2;
  if(stacked){const end=a.y+a.h;x=ax;
   if(p<n-1){y=end+27;path=`M${ax} ${end+3}L${ax} ${b.y-4}`}
   else{y=end+25;path=`M${ax} ${end+3}V${y}H${a.w+22}V${by}H${b.x+b.w+4}`}}
  else if(n===1){path=`M${a.x+a.w} ${ay-8}c60 -20 60 36 2 16`;x=a.x+a.w+70;y=ay}
  else if(n===2){const s=p===0?-1:1,y1=Math.min(a.y+a.h,b.y+b.h),y0=Math.max(a.y,b.y),m=(y0+y1)/2+s*Math.min(16,(y1-y0)/4);
   const x1=p===0?a.x+a.w+3:a.x-3,x2=p===0?b.x-4:b.x+b.w+4;x=(x1+x2)/2;y=m+s*17;
   path=`M${x1} ${m}Q${x} ${m+s*34} ${x2} ${m}`}
  else if(Math.abs(ay-by)<60||(p<columns-1)||(p>=columns&&p<n-1)){const right=bx>ax,x1=right?a.x+a.w+3:a.x-3,x2=right?b.x-4:b.x+b.w+4;
   const row=p<columns?pad+topHeight/2:pad+below+bottomHeight/2;x=(x1+x2)/2;y=row;path=`M${x1} ${row}L${x2} ${row}`}
  else if(Math.abs(ax-bx)<4){const down=by>ay,y1=down?a.y+a.h+3:a.y-3,y2=down?b.y-4:b.y+b.h+4;x=ax;y=(y1+y2)/2;path=`M${ax} ${y1}L${bx} ${y2}`}
  else if(by>ay){const y1=a.y+a.h+3,x2=bx<ax?b.x+b.w+4:b.x-4;path=`M${ax} ${y1}Q${ax} ${by} ${x2} ${by}`;
   x=.91*ax+.09*x2;y=.49*y1+.51*by}
  else{const y2=b.y+b.h+4,x1=bx<ax?a.x-3:a.x+a.w+3;path=`M${x1} ${ay}Q${bx} ${ay} ${bx} ${y2}`;x=.09*x1+.91*bx;y=.51*ay+.49*y2}
  svg("path",{d:path,fill:"none",stroke:inkOf(e[2]),"stroke-width":2,"marker-end":`url(#tip-${tone(e[2])||"plain"})`},root);
  const pill=make("span","why "+tone(e[2]),pillOf(e,p),box);pill.style.left=x+"px";pill.style.top=y+"px";
  pill.title=e[4]})}

